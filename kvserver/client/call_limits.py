"""Limits the calls that the tasks of an event loop have in progress.

With thousands, the loop's own backlog would look like a slow member, and the probes and copies of
the calls would add to it. Threads need no limit, because a program has few."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from contextvars import ContextVar
from typing import TypeVar

from kvserver.client.errors import CallFailed
from kvserver.client.waiting import SECONDS_MAX, is_blocking, monotonic, wake_job
from kvserver.errors import Code

T = TypeVar("T")

TURN_SECONDS = 1.0
"""The age from which an unanswered call may be overtaken."""
RESERVE_SECONDS = 2.0
"""How long before its deadline a call stops waiting for a turn, at most half of its time. A write
that is sent just before its deadline has an unknown outcome."""

_has_turn = ContextVar("has_turn", default=False)


class CallLimits:
    """A separate limit for each kind of call on each event loop."""

    def __init__(self) -> None:
        self._turns: dict[tuple[asyncio.AbstractEventLoop, Hashable], _Turns] = {}

    async def run(
        self,
        kind: Hashable,
        count_max: int,
        call: Callable[[], Awaitable[T]],
        deadline: float,
        may_overtake: Callable[[], bool] = lambda: False,
    ) -> T:
        """Make a call when fewer than `count_max` of its kind are in progress; the calls that it
        makes itself don't wait. While `may_overtake()` is true, calls count for only
        `TURN_SECONDS`. Raises `Unavailable` if the deadline gets near first."""
        if is_blocking.get() or wake_job.get() or _has_turn.get():
            return await call()
        if not (turns := self._turns.get(key := (asyncio.get_running_loop(), kind))):
            for ended in [other for other in self._turns.copy() if other[0].is_closed()]:
                self._turns.pop(ended, None)
            turns = self._turns[key] = _Turns(count_max)
        try:
            turn = await turns.take(deadline, may_overtake)
        except TimeoutError:
            text = "too many earlier calls are unanswered"
            raise CallFailed(Code.UNAVAILABLE, text, "", was_sent=False) from None
        _has_turn.set(True)
        try:
            return await call()
        finally:
            _has_turn.set(False)
            turns.end(turn)


class _Turns:
    """A semaphore whose oldest holders can be overtaken. Its event loop owns it."""

    def __init__(self, count_max: int) -> None:
        self._free = asyncio.Semaphore(count_max)
        self._began_at: dict[object, float] = {}
        self._has_timer = False

    async def take(self, deadline: float, may_overtake: Callable[[], bool]) -> object:
        if self._free.locked():
            if not self._has_timer:
                self._overtake(may_overtake)
            left = min(deadline - monotonic(), SECONDS_MAX)
            async with asyncio.timeout(left - min(left / 2, RESERVE_SECONDS)):
                await self._free.acquire()
        else:
            await self._free.acquire()
        self._began_at[turn := object()] = monotonic()
        return turn

    def end(self, turn: object) -> None:
        if self._began_at.pop(turn, None) is not None:
            self._free.release()

    def _overtake(self, may_overtake: Callable[[], bool]) -> None:
        """End the old turns, now and for as long as all turns are taken."""
        if may_overtake():
            old = monotonic() - TURN_SECONDS
            for turn in [turn for turn, at in self._began_at.items() if at <= old]:
                self.end(turn)
        self._has_timer = self._free.locked()
        if self._has_timer:
            asyncio.get_running_loop().call_later(TURN_SECONDS / 10, self._overtake, may_overtake)
