"""Reads the TTLs of leases, which a watch doesn't report. A lease is asked for until the cluster
answers, and again for later revisions, because a client can reuse its ID."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

from kvserver.client import Client
from kvserver.platform.clock import SystemClock

PARALLEL_CALLS = 32
CALLS_PER_ROUND = 1024
SHORT_LIFE_SECONDS = 10.0
"""A lease that has ended this soon after a put is recorded with the TTL 0."""
ENDED_UNSEEN = -1

Ttls = dict[int, int | None]
"""The granted TTL in seconds of each lease of a revision. None until it has been read."""


def known(revisions: Iterable[Ttls]) -> dict[int, int]:
    """Merge the TTLs that have been read. A reused ID gets the longest, which keeps its keys."""
    found: dict[int, int] = {}
    for ttls in revisions:
        for lease, ttl in ttls.items():
            if ttl is not None and ttl >= found.get(lease, 0):
                found[lease] = ttl
    return found


def is_read(revisions: Iterable[Ttls]) -> bool:
    return all(None not in ttls.values() for ttls in revisions)


class LeaseReader:
    """The leases whose TTLs are missing. It is thread-safe; one thread calls `read_some`."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._waiting: dict[int, list[tuple[Ttls, float]]] = {}

    def request(self, leases: Iterable[int], since: float) -> Ttls:
        """Return a dictionary that is filled later. The leases got keys after the Unix time
        `since`."""
        ttls: Ttls = dict.fromkeys(leases)
        with self._changed:
            for lease in ttls:
                self._waiting.setdefault(lease, []).append((ttls, since))
        return ttls

    def wait_for(self, revisions: list[Ttls], seconds: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: is_read(revisions), seconds)

    def read_some(self, client: Client) -> bool:
        """Read the oldest requests, and return whether more are due. Raises `CallFailed`."""
        with self._changed:
            leases = list(islice(self._waiting, CALLS_PER_ROUND))
        read = client.get_lease
        with ThreadPoolExecutor(PARALLEL_CALLS) as pool:
            for lease, response in zip(leases, pool.map(read, leases), strict=True):
                self._answer(lease, response.grantedTTL)
        with self._changed:
            self._changed.notify_all()
        return len(leases) == CALLS_PER_ROUND

    def _answer(self, lease: int, ttl_seconds: int) -> None:
        now = SystemClock().wall()
        with self._changed:
            for ttls, since in self._waiting.pop(lease):
                is_known = ttl_seconds > 0 or 0 <= now - since <= SHORT_LIFE_SECONDS
                ttls[lease] = max(ttl_seconds, 0) if is_known else ENDED_UNSEEN
