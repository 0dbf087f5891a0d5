"""Turns of the tasks that serve one connection."""

from __future__ import annotations

import asyncio
from collections import deque

from kvserver.transport.turns import TASK_SECONDS, Turns


class HandlerTurns:
    """One of a connection's tasks goes on at a time, so that a connection with many of them has no
    more turns than one with a single task. Owner: the loop."""

    __slots__ = ("_loop", "_turns", "_waiting")

    def __init__(self, loop: asyncio.AbstractEventLoop, turns: Turns) -> None:
        self._loop = loop
        self._turns = turns
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def begin(self) -> None:
        """Before a piece of work: waits if clients have used up this iteration of the loop."""
        if self._turns.check_clock():
            await self.next_turn()

    async def next_turn(self) -> None:
        future: asyncio.Future[None] = self._loop.create_future()
        self._waiting.append(future)
        if len(self._waiting) == 1:
            self._turns.add(self._release)
        await future

    def _release(self) -> None:
        self._turns.resume(self._waiting.popleft(), TASK_SECONDS)
        if self._waiting:
            self._turns.add(self._release)
