"""Reads the TTLs of leases for a continuous backup.

A restore needs the TTL of each lease, but watch events carry only the lease's ID. So the backup
calls LeaseTimeToLive, and retries until the cluster answers. It calls again when a later revision
has the same ID, because a client can reuse an ID with another TTL.

If a lease isn't found, its TTL stays unknown: the lease may have ended, or the member may have lost
its data.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

from kvserver.proto import rpc_pb2

PARALLEL_CALLS = 32
CALLS_PER_ROUND = 1024
AFTER_ALL_REVISIONS = 2**63

Ttls = dict[int, int | None]
"""The granted TTL in seconds of each lease of a revision. None until it has been read, and 0
if the lease wasn't found."""


def known(revisions: Iterable[Ttls]) -> dict[int, int]:
    """Merge the TTLs that have been read. A reused ID gets its longest TTL, so that its keys don't
    expire too early."""
    longest: dict[int, int] = {}
    for ttls in revisions:
        for lease, ttl in ttls.items():
            if ttl and ttl > longest.get(lease, 0):
                longest[lease] = ttl
    return longest


def is_read(revisions: Iterable[Ttls]) -> bool:
    """Whether none of these TTLs is still waiting for the cluster's answer."""
    return all(None not in ttls.values() for ttls in revisions)


class LeaseReader:
    """Collects requests for the TTLs of leases, and reads them in rounds. It is thread-safe, but
    only one thread may call `read_some`."""

    def __init__(self, wake: Callable[[], None] = lambda: None) -> None:
        """`wake` is called by `request`, in the caller's thread, when the queue of leases to read
        stops being empty."""
        self._wake = wake
        self._lock = threading.RLock()
        self._waiting: dict[int, list[tuple[Ttls, int]]] = {}

    def request(self, leases: Iterable[int], revision: int) -> Ttls:
        """Request the TTLs of `leases`. `read_some` fills the returned dictionary later, when a
        member that has reached `revision` answers."""
        ttls: Ttls = dict.fromkeys(leases)
        with self._lock:
            if ttls and not self._waiting:
                self._wake()
            for lease in ttls:
                self._waiting.setdefault(lease, []).append((ttls, revision))
        return ttls

    @property
    def has_requests(self) -> bool:
        with self._lock:
            return bool(self._waiting)

    def give_up(self) -> None:
        """Mark all requested TTLs as unknown. Call this when the cluster may have been restored or
        emptied, because the same IDs may then belong to other leases."""
        with self._lock:
            for lease in list(self._waiting):
                self._answer(lease, ttl_seconds=0, member_revision=AFTER_ALL_REVISIONS)

    def read_some(self, get_lease: Callable[[int], rpc_pb2.LeaseTimeToLiveResponse]) -> bool:
        """Read the TTLs of up to `CALLS_PER_ROUND` leases, oldest request first. Return True if
        that many were answered; the caller should then call again without a pause. Raises
        `CallFailed` if `get_lease` does."""
        with self._lock:
            leases = list(islice(self._waiting, CALLS_PER_ROUND))
        answered = 0
        with ThreadPoolExecutor(PARALLEL_CALLS) as pool:
            for lease, response in zip(leases, pool.map(get_lease, leases), strict=True):
                if self._answer(lease, response.grantedTTL, response.header.revision):
                    answered += 1
        return answered == CALLS_PER_ROUND

    def _answer(self, lease: int, ttl_seconds: int, member_revision: int) -> bool:
        """Fill in the TTL for the requests up to `member_revision`. Return whether all requests for
        this lease are now answered."""
        with self._lock:
            for ttls, revision in self._waiting.pop(lease, ()):
                if revision <= member_revision:
                    ttls[lease] = max(ttl_seconds, 0)
                else:
                    self._waiting.setdefault(lease, []).append((ttls, revision))
            return lease not in self._waiting
