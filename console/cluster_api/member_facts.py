"""Adds what only a member's metrics say: its last repair, Keydeck's release, and the quota of etcd
before 3.6."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

from kvserver.admin.metrics import LAST_REPAIR, QUOTA, VERSION, Metrics, read_metrics
from kvserver.admin.observation import Member
from kvserver.client import ClientConfig, Endpoint

REFRESH_SECONDS = 600.0
READ_SECONDS_MAX = 3.0


class MemberFacts:
    """A thread-safe cache of the members' metrics. Every repair begins a new raft term, so a
    background thread reads them once per term, and again after `REFRESH_SECONDS`."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(4, thread_name_prefix="member-facts")
        self._lock = threading.Lock()
        self._checked: dict[tuple[int, str], tuple[int, float]] = {}
        self._found: dict[tuple[int, str], Metrics] = {}

    def added_to(self, member: Member, config: ClientConfig) -> Member:
        """Return `member` with its cached facts. After a restart, they may be of another program
        or quota, so they are read again once a member has failed to respond."""
        key, status = (member.id, member.reached_at), member.status
        with self._lock:
            if status is None or not member.reached_at.startswith("http"):
                self._checked = {k: v for k, v in self._checked.items() if k[0] != member.id}
                return member
            period = status.raft_term, time.monotonic() // REFRESH_SECONDS
            if self._checked.get(key) != period:
                self._checked[key] = period
                self._pool.submit(self._refresh, key, config)
            metrics = self._found.get(key, Metrics([]))
        status = replace(
            status,
            db_quota_bytes=status.db_quota_bytes or int(metrics.total(QUOTA)),
            keydeck_version="".join(labels["version"] for labels, _ in metrics.values(VERSION)),
        )
        return replace(member, status=status, last_repair=metrics.last_repair())

    def _refresh(self, key: tuple[int, str], config: ClientConfig) -> None:
        with suppress(OSError):
            endpoint, names = Endpoint.parse(key[1]), (LAST_REPAIR, QUOTA, VERSION)
            metrics = read_metrics(config, endpoint, READ_SECONDS_MAX, *names)
            with self._lock:
                self._found[key] = metrics


member_facts = MemberFacts()
