"""Keeps a connection with many handler tasks from delaying other connections.

Connections wait in one queue for time on the event loop (turns.py). A connection has its *turn*
when it reaches the front. All handler tasks of a connection share one place in that queue, so each
turn resumes only one task."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from kvserver.transport.turns import TASK_SECONDS, Turns

SECONDS_PER_BODY_BYTE: Final = 1e-6
"""The longest time that it takes to parse a byte of JSON."""


class HandlerTurns:
    """Resumes the waiting handler tasks of one connection, one at a time."""

    __slots__ = ("_loop", "_turns", "_waiting")

    def __init__(self, loop: asyncio.AbstractEventLoop, turns: Turns) -> None:
        self._loop = loop
        self._turns = turns
        self._waiting: deque[tuple[asyncio.Future[None], float]] = deque()

    async def begin(self, body: bytes) -> None:
        """Wait until an HTTP request with this `body` may be handled. Returns at once unless the
        connections have used up their time for this event loop iteration."""
        if self._turns.check_clock():
            await self.next_turn(TASK_SECONDS + len(body) * SECONDS_PER_BODY_BYTE)

    async def next_turn(self, seconds: float = TASK_SECONDS) -> None:
        """Wait for this connection's next turn on the event loop. `seconds` is the estimated
        duration of the work that the caller will then do."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._waiting.append((future, seconds))
        if len(self._waiting) == 1:
            self._turns.add(self._resume_next)
        await future

    def _resume_next(self) -> None:
        future, seconds = self._waiting.popleft()
        self._turns.resume(future, seconds)
        if self._waiting:
            self._turns.add(self._resume_next)
