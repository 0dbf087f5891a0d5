"""A timer wheel that fails gRPC calls when their deadlines pass.

To avoid a timer for each call, calls are grouped by deadline into *slots* of 10 ms, and only the
earliest slot has a timer. A call expires at the end of its slot: never early, and at most one slot
late.

The wheel uses `clock` instead of `loop.time()`, which uvloop updates only once per iteration. Used
only on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Final, Protocol

from kvserver.transport.errors import DEADLINE_EXCEEDED, UNAVAILABLE
from kvserver.transport.grpc.method import Method

SLOTS_PER_SECOND: Final = 100
EMPTY_SLOTS_MAX: Final = 1000
"""About how many empty slots may accumulate before they are removed. Waiting for them to expire
isn't enough, because a deadline may be days away."""
TIMER_RESOLUTION_SECONDS: Final = 0.001
"""The resolution of uvloop's timers, which may fire this much too early."""
WRITE_GRACE_SECONDS: Final = 1.0
"""The server waits this long past the deadline of a write RPC before failing it, so that the
client's own timeout fires first."""


def expiry_seconds(method: Method, timeout_seconds: float) -> float:
    """Return the seconds until a call with this timeout expires. A write RPC, which is a method
    with a `write_timeout_text`, gets `WRITE_GRACE_SECONDS` more."""
    return timeout_seconds + WRITE_GRACE_SECONDS if method.write_timeout_text else timeout_seconds


def expiry_status(method: Method) -> tuple[int, str]:
    """Return the gRPC status code and message for a call whose deadline has passed.

    A write gets UNAVAILABLE, because clients would repeat it after DEADLINE_EXCEEDED."""
    if method.write_timeout_text:
        return UNAVAILABLE, method.write_timeout_text
    return DEADLINE_EXCEEDED, "context deadline exceeded"


class Expiring(Protocol):
    def expire(self) -> None: ...


class DeadlineWheel:
    """Calls `expire` on each registered gRPC call when the call's deadline has passed."""

    __slots__ = ("_loop", "_slot_heap", "_slots", "_slots_max", "_timer", "clock")

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Callable[[], float]) -> None:
        self.clock = clock
        self._loop = loop
        self._slots: dict[int, set[Expiring]] = {}
        self._slots_max = EMPTY_SLOTS_MAX
        self._slot_heap: list[int] = []
        """A heap of the slots' numbers, with the earliest slot first."""
        self._timer: asyncio.TimerHandle | None = None

    def add(self, deadline: float, call: Expiring) -> set[Expiring]:
        """Expire `call` at `deadline`. To cancel that, remove the call from the returned set."""
        number = int(deadline * SLOTS_PER_SECOND) + 1
        slot = self._slots.get(number)
        if slot is None:
            if len(self._slots) >= self._slots_max:
                self._remove_empty_slots()
            slot = set()
            self._slots[number] = slot
            heappush(self._slot_heap, number)
            if self._slot_heap[0] == number:
                self._arm()
        slot.add(call)
        return slot

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._slots.clear()
        self._slot_heap.clear()

    def _remove_empty_slots(self) -> None:
        self._slots = {number: slot for number, slot in self._slots.items() if slot}
        self._slot_heap = sorted(self._slots)
        self._slots_max = 2 * len(self._slots) + EMPTY_SLOTS_MAX

    def _is_armed(self) -> bool:
        return self._timer is not None

    def _arm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        seconds = self._slot_heap[0] / SLOTS_PER_SECOND - self.clock()
        self._timer = self._loop.call_later(
            max(seconds, TIMER_RESOLUTION_SECONDS), self._expire_due_calls
        )

    def _expire_due_calls(self) -> None:
        self._timer = None
        now = self.clock() * SLOTS_PER_SECOND
        while self._slot_heap and self._slot_heap[0] <= now:
            number = heappop(self._slot_heap)
            for call in tuple(self._slots.pop(number)):
                call.expire()
        if self._slot_heap and not self._is_armed():
            self._arm()
