"""Finds out from their metrics whether members have repaired themselves."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

from kvserver.admin.metrics import LAST_REPAIR, read_metrics
from kvserver.admin.observation import Member
from kvserver.client import ClientConfig, Endpoint

REFRESH_SECONDS = 600.0
READ_SECONDS_MAX = 3.0


class Repairs:
    """A thread-safe cache of the members' last repairs. Every repair begins a new raft term, so a
    background thread reads a member's metrics once per term, and again after `REFRESH_SECONDS`."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(4, thread_name_prefix="repairs")
        self._lock = threading.Lock()
        self._checked: dict[tuple[int, str], tuple[int, float]] = {}
        self._found: dict[tuple[int, str], tuple[str, float] | None] = {}

    def added_to(self, member: Member, config: ClientConfig) -> Member:
        """Return `member` with its cached `last_repair`."""
        key = member.id, member.reached_at
        if member.status is None or not member.reached_at.startswith("http"):
            return member
        period = member.status.raft_term, time.monotonic() // REFRESH_SECONDS
        with self._lock:
            if self._checked.get(key) != period:
                self._checked[key] = period
                self._pool.submit(self._refresh, key, config)
            return replace(member, last_repair=self._found.get(key))

    def _refresh(self, key: tuple[int, str], config: ClientConfig) -> None:
        with suppress(OSError):
            metrics = read_metrics(config, Endpoint.parse(key[1]), READ_SECONDS_MAX, LAST_REPAIR)
            with self._lock:
                self._found[key] = metrics.last_repair()


repairs = Repairs()
