"""One lease and its keys, kept small because there may be very many."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from sortedcontainers import SortedList


class Lease:
    """A lease and its keys. Used only on the event loop. All times are from the monotonic clock.

    - `deadline`: when the lease expires. Only the leader knows this; elsewhere it is infinite.
    - `queued_at`: when the leader next checks whether the lease has expired.
    - `remaining_seconds`: the remaining time that was last saved in the raft log (a *checkpoint*),
      or 0 if none is saved.
    - `seen_at`: when this member applied the grant, or last forwarded a successful renewal."""

    __slots__ = ("_keys", "deadline", "queued_at", "remaining_seconds", "seen_at", "ttl_seconds")

    def __init__(self, ttl_seconds: int) -> None:
        self.ttl_seconds = ttl_seconds
        self.remaining_seconds = 0
        self.deadline = inf
        self.queued_at = inf
        self.seen_at = -inf
        # A single key is stored directly, because a list would be larger than the rest of the
        # lease. Several keys are kept sorted: sorting them for a revocation would block the loop.
        self._keys: bytes | SortedList | None = None

    def attach(self, key: bytes) -> None:
        keys = self._keys
        if keys is None:
            self._keys = key
        elif isinstance(keys, SortedList):
            if key not in keys:
                keys.add(key)
        elif keys != key:
            self._keys = SortedList((keys, key))

    def detach(self, key: bytes) -> None:
        keys = self._keys
        if isinstance(keys, SortedList):
            keys.discard(key)
        elif keys == key:
            self._keys = None

    def keep(self, keys: list[bytes]) -> None:
        """Replace the attached keys with `keys`."""
        self._keys = SortedList(keys)

    def keys(self) -> Sequence[bytes]:
        """Return the attached keys in ascending order (spec/lease.md V2). The caller must not
        change the result, because it may be the lease's own list."""
        if self._keys is None:
            return []
        return [self._keys] if isinstance(self._keys, bytes) else self._keys

    def seconds_after_promotion(self) -> int:
        """Return the TTL that this lease gets after a leader change. That is the remaining time at
        its last checkpoint, or the full TTL if it has no checkpoint."""
        return self.remaining_seconds or self.ttl_seconds
