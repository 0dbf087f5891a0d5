"""Manages leases, their keys and, on the leader, their deadlines (spec/lease.md).

All members apply grants, revocations and *checkpoints* (saved remaining TTLs) from the raft log.
Deadlines aren't replicated: only the leader's lessor, called the *primary*, has them.

A lease expires in three steps:

1. Its deadline passes. The lease can no longer be renewed (spec/lease.md K4).
2. The leader gets the lease's ID from `take_due`, and proposes to revoke it.
3. Each member applies the revocation, which removes the lease and its keys.

Used only on the event loop. The lessor reads no clock: `now` is a monotonic time in seconds."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from math import ceil, inf
from typing import Final, cast

from kvserver.errors import LeaseExist, LeaseNotFound, LeaseTTLTooLarge
from kvserver.lease.checkpoints import Checkpoints
from kvserver.lease.deadlines import Deadlines, spread
from kvserver.lease.errors import NotPrimary
from kvserver.lease.lease import Lease
from kvserver.limits import ELECTION_SECONDS, LEASE_TTL_SECONDS_MAX, REQUEST_TIMEOUT_BASE_SECONDS
from kvserver.observability.histogram import Histogram, exponential
from kvserver.proto import lease_pb2

RETRY_SECONDS: Final = REQUEST_TIMEOUT_BASE_SECONDS + 2 * ELECTION_SECONDS
"""Time after which revoking an expired lease is proposed again (spec/lease.md E2). By then the
first proposal has timed out."""
SPREAD_LEASES_MIN: Final = 1000
"""The number of leases from which a new leader spreads their expiries over time."""
SPREAD_PER_SECOND: Final = 750
"""A new leader postpones lease expiries so that about this many fall into one second. The value is
three quarters of the maximum revocation rate (spec/lease.md P2)."""


def ttl_seconds_min(election_ticks: int, heartbeat_seconds: float) -> int:
    """Return the minimum TTL of a lease: 1.5 election timeouts, so that the lease outlasts an
    election (spec/lease.md G4)."""
    beats = 3 * election_ticks // 2
    # Round first, so that a floating-point error doesn't add a whole second.
    return ceil(round(beats * heartbeat_seconds, 6))


class Lessor:
    """Manages all leases of a member: their TTLs, their keys and, on the leader, their expiry."""

    def __init__(
        self, *, ttl_min: int, checkpoints: bool = False, retry_seconds: float = RETRY_SECONDS
    ) -> None:
        self.ttl_min = ttl_min
        self.is_primary = False
        self.granted_total = 0
        self.revoked_total = 0
        self.renewed_total = 0
        self.ttls = Histogram(exponential(1, 2, 24))
        """Granted TTLs in seconds, for the metrics."""
        self._retry_seconds = retry_seconds
        self._leases: dict[int, Lease] = {}
        self._deadlines = Deadlines(self._leases)
        self._checkpoints = Checkpoints(self._leases) if checkpoints else None
        self._waiting_for_end: dict[int, list[Callable[[], None]]] = {}
        self._waiting_for_promotion: list[Callable[[], None]] = []

    def __len__(self) -> int:
        return len(self._leases)

    @property
    def waiting_count(self) -> int:
        """Return the number of callbacks that wait for a lease to end or for this member to become
        the leader."""
        return sum(map(len, self._waiting_for_end.values())) + len(self._waiting_for_promotion)

    # -- changes that come from the log

    def grant(self, lease_id: int, ttl_seconds: int, now: float) -> int:
        """Create a lease and return the granted TTL, which is at least `ttl_min` (spec/lease.md G3,
        G4). Raises `LeaseTTLTooLarge` above the maximum TTL, and `LeaseExist` if the ID is in
        use."""
        if ttl_seconds > LEASE_TTL_SECONDS_MAX:
            raise LeaseTTLTooLarge
        if lease_id in self._leases:
            raise LeaseExist
        lease = Lease(max(ttl_seconds, self.ttl_min))
        lease.seen_at = now
        self._leases[lease_id] = lease
        self.granted_total += 1
        self.ttls.observe(ttl_seconds)
        if self.is_primary:
            lease.deadline = now + lease.ttl_seconds
            self._deadlines.queue(lease_id, lease, lease.deadline)
            if self._checkpoints is not None:
                self._checkpoints.schedule(lease_id, lease, now)
        return lease.ttl_seconds

    def revoke(self, lease_id: int) -> list[bytes]:
        """Remove a lease and return its keys in ascending order, for the store to delete
        (spec/lease.md V1, V2). Raises `LeaseNotFound`."""
        lease = self._leases.pop(lease_id, None)
        if lease is None:
            raise LeaseNotFound
        self.revoked_total += 1
        self._notify_ended(lease_id)
        # Slicing returns a list, and is three times as fast as `list()`.
        return cast(list[bytes], lease.keys()[:])

    def checkpoint(self, lease_id: int, remaining_seconds: int, now: float) -> bool:
        """Store the remaining time of a lease, so that a new leader continues from that time.
        Return False if there is no such lease."""
        if self._checkpoints is not None:
            self._checkpoints.proposed.discard(lease_id)
        lease = self._leases.get(lease_id)
        if lease is None:
            return False
        lease.remaining_seconds = remaining_seconds
        if self.is_primary and self._checkpoints is not None:
            self._checkpoints.schedule(lease_id, lease, now)
        return True

    def record(self, lease_id: int) -> bytes:
        """Serialize a lease for the backend's `lease` table."""
        lease = self._leases[lease_id]
        return lease_pb2.Lease(
            ID=lease_id, TTL=lease.ttl_seconds, RemainingTTL=lease.remaining_seconds
        ).SerializeToString(deterministic=True)

    def restore(self, items: Iterable[tuple[bytes, bytes]]) -> None:
        """Replace all leases with those stored in `items`. The caller then attaches their keys."""
        self.demote()
        self._leases.clear()
        for _, value in items:
            stored = lease_pb2.Lease.FromString(value)
            lease = Lease(max(stored.TTL, self.ttl_min))
            lease.remaining_seconds = stored.RemainingTTL
            self._leases[stored.ID] = lease

    # -- the store's side: which keys belong to which lease

    def exists(self, lease_id: int) -> bool:
        return lease_id in self._leases

    def attach(self, lease_id: int, key: bytes) -> None:
        """Attach a key to a lease. The caller has already detached it from any previous lease.
        Raises `LeaseNotFound`."""
        lease = self._leases.get(lease_id)
        if lease is None:
            raise LeaseNotFound
        lease.attach(key)

    def detach(self, lease_id: int, key: bytes) -> None:
        """Remove a key from its lease. Nothing happens if the lease has been revoked meanwhile."""
        lease = self._leases.get(lease_id)
        if lease is not None:
            lease.detach(key)

    def keep_keys(self, lease_id: int, keys: list[bytes]) -> None:
        """Keep only `keys` attached. They must be sorted, and the lease must exist."""
        self._leases[lease_id].keep(keys)

    def keys(self, lease_id: int) -> Sequence[bytes]:
        """Return the sorted keys of a lease, or no keys if the lease is unknown. The result can
        include keys that a large, unfinished deletion has already deleted.
        `StateMachines.lease_keys` omits those."""
        lease = self._leases.get(lease_id)
        return [] if lease is None else lease.keys()

    # -- a follower's side

    def note_renewed(self, lease_id: int, now: float) -> None:
        """Record that the leader has renewed a lease at this member's request."""
        lease = self._leases.get(lease_id)
        if lease is not None:
            lease.seen_at = now

    def is_probably_live(self, lease_id: int, now: float) -> bool:
        """Whether this member has seen the grant or a renewal of a lease within its TTL."""
        lease = self._leases.get(lease_id)
        return lease is not None and now < lease.seen_at + lease.ttl_seconds

    # -- the primary's side

    def renew(self, lease_id: int, now: float) -> int | None:
        """Reset a lease to its full TTL (spec/lease.md K4, K10). The result is:

        - The TTL, if the lease was renewed.
        - 0, if there is no such lease.
        - None, if the lease has expired, or has a saved or proposed checkpoint. The caller must
          clear a checkpoint through raft before it tries again.

        Raises `NotPrimary` unless this member is the leader."""
        if not self.is_primary:
            raise NotPrimary
        lease = self._leases.get(lease_id)
        if lease is None:
            return 0
        if lease.deadline <= now or lease.remaining_seconds:
            return None
        if self._checkpoints is not None and lease_id in self._checkpoints.proposed:
            return None
        ttl = lease.ttl_seconds
        deadline = lease.deadline = now + ttl
        # `queued_at` is the time at which `_deadlines` next checks this lease.
        if deadline < lease.queued_at:
            self._deadlines.queue(lease_id, lease, deadline)
        self.renewed_total += 1
        return ttl

    def is_expired(self, lease_id: int, now: float) -> bool:
        lease = self._leases.get(lease_id)
        return lease is not None and lease.deadline <= now

    def when_ended(self, lease_id: int, callback: Callable[[], None]) -> None:
        """Call `callback` once, when the lease is revoked or this member stops being the leader. If
        that has happened already, call it at once."""
        if self.is_primary and lease_id in self._leases:
            self._waiting_for_end.setdefault(lease_id, []).append(callback)
        else:
            callback()

    def when_primary(self, callback: Callable[[], None]) -> None:
        """Call `callback` as soon as this member, as the leader, manages the lease deadlines."""
        if self.is_primary:
            callback()
        else:
            self._waiting_for_promotion.append(callback)

    def time_to_live(self, lease_id: int, now: float) -> tuple[int, int]:
        """Return the remaining whole seconds and the granted TTL, or (-1, 0) for an unknown lease
        (spec/lease.md T1, T2). Raises `NotPrimary` unless this member is the leader."""
        if not self.is_primary:
            raise NotPrimary
        lease = self._leases.get(lease_id)
        if lease is None:
            return -1, 0
        return int(lease.deadline - now), lease.ttl_seconds

    def leases(self) -> list[int]:
        """Return all lease IDs. On the leader, they are ordered by expiry (spec/lease.md L1)."""
        if not self.is_primary:
            return list(self._leases)
        return sorted(self._leases, key=lambda lease_id: self._leases[lease_id].deadline)

    def take_due(self, now: float, count_max: int) -> list[int]:
        """Return the IDs of the expired leases whose revocation should be proposed, earliest first.
        These leases aren't returned again until the retry time has passed (spec/lease.md E1,
        E2)."""
        if not self.is_primary:
            return []
        return self._deadlines.take_due(now, count_max, self._retry_seconds)

    def take_if_due(self, lease_id: int, now: float) -> bool:
        """Whether the revocation of this lease should be proposed now, even if other leases expired
        earlier. If so, the lease isn't due again until the retry time has passed."""
        lease = self._leases.get(lease_id)
        if lease is None or max(lease.deadline, lease.queued_at) > now:
            return False
        self._deadlines.queue(lease_id, lease, now + self._retry_seconds)
        return True

    def take_due_checkpoints(self, now: float, count_max: int) -> list[tuple[int, int]]:
        """Return (ID, remaining seconds) for each lease whose remaining time should now be written
        to the raft log, and schedule its next checkpoint."""
        if not self.is_primary or self._checkpoints is None:
            return []
        return self._checkpoints.take_due(now, count_max)

    def promote(self, now: float, extend_seconds: float) -> None:
        """Start expiring leases, because this member has become the leader. Each lease gets the
        remaining time of its last checkpoint, or its full TTL if it has no checkpoint.
        `extend_seconds` is added to that time (spec/lease.md P1, P2)."""
        self.is_primary = True
        begin = now + extend_seconds
        times = sorted(
            (begin + lease.seconds_after_promotion(), lease_id)
            for lease_id, lease in self._leases.items()
        )
        if len(times) >= SPREAD_LEASES_MIN:
            times = spread(times, SPREAD_PER_SECOND)
        for when, lease_id in times:
            lease = self._leases[lease_id]
            lease.deadline = lease.queued_at = when
        self._deadlines.rebuild()
        if self._checkpoints is not None:
            self._checkpoints.schedule_all(now)
        waiting = self._waiting_for_promotion
        self._waiting_for_promotion = []
        for callback in waiting:
            callback()

    def demote(self) -> None:
        """Stop expiring leases, because this member is no longer the leader (spec/lease.md P3)."""
        if not self.is_primary:
            return
        self.is_primary = False
        self._deadlines.clear()
        if self._checkpoints is not None:
            self._checkpoints.clear()
        for lease in self._leases.values():
            lease.deadline = lease.queued_at = inf
        for lease_id in list(self._waiting_for_end):
            self._notify_ended(lease_id)

    def _notify_ended(self, lease_id: int) -> None:
        for callback in self._waiting_for_end.pop(lease_id, ()):
            callback()
