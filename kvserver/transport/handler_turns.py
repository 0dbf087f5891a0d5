"""Schedules the handler tasks of one connection."""

from __future__ import annotations

import asyncio
from collections import deque

from kvserver.transport.turns import TASK_SECONDS, Turns


class HandlerTurns:
    """Resumes the handler tasks of one connection one at a time. This keeps a connection with many
    tasks from taking more than its share of the event loop."""

    __slots__ = ("_loop", "_turns", "_waiting")

    def __init__(self, loop: asyncio.AbstractEventLoop, turns: Turns) -> None:
        self._loop = loop
        self._turns = turns
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def begin(self) -> None:
        """Pause the calling RPC handler if request processing has used up its time budget for this
        event loop iteration."""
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
