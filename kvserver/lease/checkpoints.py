"""Schedules lease checkpoints (spec/lease.md §9).

Only the leader knows when a lease expires, so a new leader normally restarts each lease with its
full TTL. A long lease might then never expire. A *checkpoint* prevents this: it writes the lease's
remaining time to the raft log, and a new leader continues from that time."""

from __future__ import annotations

from collections.abc import Mapping
from heapq import heapify, heappop, heappush
from math import ceil

from kvserver.lease.lease import Lease

INTERVAL_SECONDS = 300.0
"""The time between two checkpoints of a lease. Shorter leases get no checkpoints."""


class Checkpoints:
    """Schedules when the remaining TTL of each long lease is next written to the raft log."""

    __slots__ = ("_heap", "_leases", "_next_time_by_lease", "proposed")

    def __init__(self, leases: Mapping[int, Lease]) -> None:
        self._leases = leases
        self._heap: list[tuple[float, int]] = []
        """Pairs of (time, lease ID). A pair is outdated if its time differs from the time in
        `_next_time_by_lease`."""
        self._next_time_by_lease: dict[int, float] = {}
        self.proposed: set[int] = set()
        """The IDs of the leases whose checkpoint has been proposed to raft, but isn't applied
        yet."""

    def clear(self) -> None:
        self._heap = []
        self._next_time_by_lease = {}
        self.proposed.clear()

    def schedule(self, lease_id: int, lease: Lease, now: float) -> None:
        """Schedule the next checkpoint of a lease, if the lease is long enough to need one."""
        if lease.seconds_after_promotion() <= INTERVAL_SECONDS:
            self._next_time_by_lease.pop(lease_id, None)
            return
        self._next_time_by_lease[lease_id] = now + INTERVAL_SECONDS
        heappush(self._heap, (now + INTERVAL_SECONDS, lease_id))

    def schedule_all(self, now: float) -> None:
        when = now + INTERVAL_SECONDS
        self._next_time_by_lease = {
            lease_id: when
            for lease_id, lease in self._leases.items()
            if lease.seconds_after_promotion() > INTERVAL_SECONDS
        }
        self._heap = [(when, lease_id) for lease_id in self._next_time_by_lease]
        heapify(self._heap)

    def take_due(self, now: float, count_max: int) -> list[tuple[int, int]]:
        """Return the ID and remaining seconds (rounded up) of each lease that is due for a
        checkpoint, and schedule its next one."""
        checkpoints: list[tuple[int, int]] = []
        while self._heap and self._heap[0][0] <= now and len(checkpoints) < count_max:
            when, lease_id = heappop(self._heap)
            lease = self._leases.get(lease_id)
            if lease is None:
                self._next_time_by_lease.pop(lease_id, None)
                continue
            if self._next_time_by_lease.get(lease_id) != when:
                continue
            self.schedule(lease_id, lease, now)
            remaining = ceil(lease.deadline - now)
            if 0 < remaining < lease.ttl_seconds:
                checkpoints.append((lease_id, remaining))
                self.proposed.add(lease_id)
        return checkpoints
