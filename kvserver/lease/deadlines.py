"""Finds the expired leases, using a heap that is ordered by deadline.

To keep renewals and revocations cheap, they don't update the lease's heap entry. Instead, each
entry is checked when its time has come:

- If the lease is gone, or has a newer entry (see `Lease.queued_at`), the entry is *outdated* and is
  dropped.
- If the lease was renewed, it is queued again with its new deadline.
- Otherwise the lease has expired."""

from __future__ import annotations

from collections.abc import Mapping
from heapq import heapify, heappop, heappush
from math import inf
from typing import Final

from kvserver.lease.lease import Lease

OUTDATED_ENTRIES_MIN: Final = 1024
"""The heap of lease deadlines is rebuilt when half of its entries are outdated, but only if it has
at least this many entries."""


class Deadlines:
    """A heap of leases, ordered by when their expiry is checked next. Used only on the event
    loop."""

    __slots__ = ("_heap", "_leases")

    def __init__(self, leases: Mapping[int, Lease]) -> None:
        self._leases = leases
        self._heap: list[tuple[float, int]] = []
        """Pairs of (time, lease ID)."""

    def __len__(self) -> int:
        return len(self._heap)

    def clear(self) -> None:
        self._heap = []

    def queue(self, lease_id: int, lease: Lease, when: float) -> None:
        """Schedule the lease's expiry check for `when`, replacing any earlier schedule."""
        lease.queued_at = when
        heappush(self._heap, (when, lease_id))
        if len(self._heap) > OUTDATED_ENTRIES_MIN and len(self._heap) > 2 * len(self._leases):
            self.rebuild()

    def rebuild(self) -> None:
        """Rebuild the heap from the leases, without outdated entries."""
        self._heap = [
            (lease.queued_at, lease_id)
            for lease_id, lease in self._leases.items()
            if lease.queued_at != inf
        ]
        heapify(self._heap)

    def take_due(self, now: float, count_max: int, retry_seconds: float) -> list[int]:
        """Return the IDs of up to `count_max` expired leases, earliest first. A lease that still
        exists after `retry_seconds` is returned again."""
        heap = self._heap
        expired: list[int] = []
        while heap and heap[0][0] <= now and len(expired) < count_max:
            when, lease_id = heappop(heap)
            lease = self._leases.get(lease_id)
            if lease is None or lease.queued_at != when:
                continue
            if lease.deadline > when:  # the lease was renewed after it was queued
                self.queue(lease_id, lease, lease.deadline)
            else:
                expired.append(lease_id)
                self.queue(lease_id, lease, now + retry_seconds)
            # Read the attribute again, because `queue` may have replaced the heap.
            heap = self._heap
        return expired


def spread(times: list[tuple[float, int]], per_second: int) -> list[tuple[float, int]]:
    """Postpone lease expiries so that about `per_second` fall into each second (spec/lease.md P2).

    `times` is a sorted list of (expiry, lease ID). No expiry becomes earlier."""
    spread_times = []
    # The current window of time, and the number of expiries in it.
    window_start = 0.0
    if times:
        window_start, _ = times[0]
    window_end = window_start
    count = 0
    for when, lease_id in times:
        if when > window_end:
            window_start = when
            window_end = when + 1.0
            count = 0
        count += 1
        if count > per_second:
            when = max(when, window_start + count / per_second)
            window_end = max(window_end, when)
        spread_times.append((when, lease_id))
    return spread_times
