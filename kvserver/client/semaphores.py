"""Limits how many calls one thread has in progress.

Two kinds of thread make many calls at once: an asyncio event loop, and a `Background`, which runs
coroutines without an event loop (see `waiting.py`). With thousands of calls in progress, such a
thread falls behind, and the calls time out. So further calls wait for a semaphore.

`asyncio.Semaphore` can't be used here, because it needs an event loop."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from typing import TypeVar

from kvserver.client.errors import CallFailed
from kvserver.client.waiting import Inbox, is_blocking, wake_job
from kvserver.errors import Code

T = TypeVar("T")


class Semaphores:
    """A semaphore for each name and thread, which exists while it is in use."""

    def __init__(self) -> None:
        self._in_use: dict[Hashable, _Semaphore] = {}

    async def run(
        self, name: Hashable, count_max: int, call: Callable[[], Awaitable[T]], start_by: float
    ) -> T:
        """Wait until fewer than `count_max` calls with this `name` are in progress, then run
        `call`. Waiting calls start in the order of their arrival.

        Raises `Unavailable`, a kind of `CallFailed`, if the call can't start before the monotonic
        time `start_by`."""
        if is_blocking.get():  # each blocking call has its own thread
            return await call()
        is_background_job = wake_job.get() is not None
        loop = None if is_background_job else asyncio.get_running_loop()
        semaphore = self._in_use.setdefault((loop, name), _Semaphore(count_max))
        turn = semaphore.join()
        try:
            if await turn.wait(start_by):
                return await call()
        finally:
            semaphore.leave(turn)
            if not semaphore.holders:
                del self._in_use[loop, name]
        text = "too many earlier calls are unanswered"
        raise CallFailed(Code.UNAVAILABLE, text, "", was_sent=False)


class _Semaphore:
    def __init__(self, count_max: int) -> None:
        self.holders: set[Inbox[None]] = set()
        self._waiters = OrderedDict[Inbox[None], None]()
        self._count_max = count_max

    def join(self) -> Inbox[None]:
        """Return an inbox that gets an item when the caller holds the semaphore."""
        turn = Inbox[None]()
        self._waiters[turn] = None
        self._admit_next()
        return turn

    def leave(self, turn: Inbox[None]) -> None:
        self._waiters.pop(turn, None)
        self.holders.discard(turn)
        self._admit_next()

    def _admit_next(self) -> None:
        if self._waiters and len(self.holders) < self._count_max:
            turn, _ = self._waiters.popitem(last=False)
            self.holders.add(turn)
            turn.put(None)
