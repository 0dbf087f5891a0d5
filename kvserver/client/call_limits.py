"""Limits the calls in progress of the tasks of an event loop, or the jobs of a `Background`.

With thousands, the thread's own backlog would look like a slow member, and the probes and copies of
the calls would add to it. Blocking calls need no limit, because each has its own thread."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from contextvars import ContextVar
from typing import TypeVar

from kvserver.client.errors import CallFailed
from kvserver.client.waiting import Inbox, is_blocking, monotonic, wake_job
from kvserver.errors import Code

T = TypeVar("T")

TURN_SECONDS = 1.0
"""The age from which an unanswered call may be overtaken."""
RESERVE_SECONDS = 2.0
"""How long before its deadline a request stops waiting for a turn, at most half of its time. A
write that is sent just before its deadline has an unknown outcome."""

_is_in_request = ContextVar("is_in_request", default=False)


class CallLimits:
    """A separate limit for each kind of call, on each event loop and in the background."""

    def __init__(self) -> None:
        self._turns: dict[Hashable, _Turns] = {}

    async def in_turn(
        self,
        kind: Hashable,
        count_max: int,
        call: Callable[[], Awaitable[T]],
        deadline: float,
        may_overtake: Callable[[], bool] | None = None,
    ) -> T | None:
        """Make a call when fewer than `count_max` of its kind are in progress, or return None at
        the deadline. While `may_overtake()` is true, calls count for only `TURN_SECONDS`."""
        if is_blocking.get():
            return await call()
        key, turn = (None if wake_job.get() else asyncio.get_running_loop(), kind), object()
        turns = self._turns.get(key) or self._turns.setdefault(key, _Turns(count_max))
        try:
            is_admitted = turns.take(turn) or await turns.wait(turn, deadline, may_overtake)
            return await call() if is_admitted else None
        except asyncio.CancelledError:
            turns.end(turn, is_cancelled=True)
            raise
        finally:
            turns.end(turn)
            if not turns.began_at and self._turns.get(key) is turns:
                del self._turns[key]

    async def request(
        self,
        kind: Hashable,
        count_max: int,
        call: Callable[[], Awaitable[T]],
        deadline: float,
        may_overtake: Callable[[], bool] | None = None,
    ) -> T:
        """Like `in_turn`, but raise `Unavailable` shortly before the deadline. The requests that
        `call` makes itself don't wait again."""
        if is_blocking.get() or _is_in_request.get():
            return await call()

        async def send() -> tuple[T]:
            _is_in_request.set(True)
            try:
                return (await call(),)
            finally:
                _is_in_request.set(False)

        deadline -= min((deadline - monotonic()) / 2, RESERVE_SECONDS)
        if result := await self.in_turn(kind, count_max, send, deadline, may_overtake):
            return result[0]
        text = "too many earlier calls are unanswered"
        raise CallFailed(Code.UNAVAILABLE, text, "", was_sent=False)


class _Turns:
    """A fair semaphore whose oldest holders can be overtaken. One thread owns it."""

    def __init__(self, count_max: int) -> None:
        self.began_at: dict[object, float] = {}
        self._count_max = count_max
        self._waiting = OrderedDict[object, Inbox[None]]()
        self._out_of_order: set[object] = set()

    def take(self, turn: object) -> bool:
        if is_free := len(self.began_at) < self._count_max:
            self.began_at[turn] = monotonic()
        return is_free

    async def wait(
        self, turn: object, deadline: float, may_overtake: Callable[[], bool] | None
    ) -> bool:
        """Return whether the turn has begun before the deadline. The last waiter ends old turns for
        all, so that there is only one timer."""
        wakeups = self._waiting[turn] = Inbox[None]()
        while turn in self._waiting and (now := monotonic()) < deadline:
            until = deadline
            if may_overtake and next(reversed(self._waiting)) is turn:
                until = min(deadline, now + TURN_SECONDS / 10)
                while self._waiting and may_overtake() and (old := self._old_turn(now)):
                    self.end(old)
            await wakeups.take(until)
        return turn not in self._waiting

    def end(self, turn: object, *, is_cancelled: bool = False) -> None:
        """End a turn, or the wait for it. Safe to repeat.

        Under the callers' own timeouts, the oldest waiter is about to be cancelled too. So a
        cancelled turn passes to the newest, but not twice in a row, or the oldest would starve."""
        admits_newest = is_cancelled and turn not in self._out_of_order
        self._out_of_order.discard(turn)
        self.began_at.pop(turn, None)
        has_new_last = self._waiting.pop(turn, None) or admits_newest
        order = reversed(self._waiting) if admits_newest else iter(self._waiting)
        if self._waiting and self.take(following := next(order)):
            self._waiting.pop(following).put(None)
            if admits_newest:
                self._out_of_order.add(following)
        if has_new_last and self._waiting:
            next(reversed(self._waiting.values())).put(None)

    def _old_turn(self, now: float) -> object:
        turn, began_at = next(iter(self.began_at.items()))
        return turn if now - began_at >= TURN_SECONDS else None
