"""Finds out when the TLS certificates of members expire.

A background thread reads each certificate with a TLS handshake, without verifying it. The result is
cached for REFRESH_SECONDS. An expired certificate is read more often, to notice its renewal."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from math import inf

from kvserver.admin.health.facts import Member
from kvserver.admin.health.observer import certificate_end
from kvserver.client import ClientConfig, Endpoint

REFRESH_SECONDS = 600.0
EXPIRED_REFRESH_SECONDS = 5.0
CONNECT_SECONDS_MAX = 3.0

Expiry = tuple[str, datetime, int]
"""A member's address, the expiry time of its certificate, and the number of days left."""


class Certificates:
    """A thread-safe cache of the expiry times of members' certificates."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(4, thread_name_prefix="certificates")
        self._lock = threading.Lock()
        self._expiry_times: dict[str, float] = {}
        self._checked_at: dict[str, float] = {}

    def ends(
        self, members: Iterable[Member], config: ClientConfig | None = None
    ) -> dict[str, float]:
        """Return the cached expiry time (Unix time) of each member's certificate, by address.
        With `config`, outdated cache entries are refreshed in the background."""
        urls: set[str] = set()
        for member in members:
            if member.status:
                urls.add(member.reached_at)
            else:
                urls.update(member.endpoints)
        addresses = {url for url in urls if url.startswith("https://")}
        with self._lock:
            for address in addresses:
                is_expired = self._expiry_times.get(address, inf) < time.time()
                age_seconds = time.monotonic() - self._checked_at.get(address, -inf)
                age_seconds_max = EXPIRED_REFRESH_SECONDS if is_expired else REFRESH_SECONDS
                if config and age_seconds > age_seconds_max:
                    self._checked_at[address] = time.monotonic()
                    self._pool.submit(self._refresh, address, config)
            return {
                address: self._expiry_times[address]
                for address in addresses & self._expiry_times.keys()
            }

    def first_to_expire(self, members: Iterable[Member]) -> Expiry | None:
        """Return the expiry of the member certificate that expires first, or None if none is
        cached."""
        ends = self.ends(members)
        if not ends:
            return None
        address = min(ends, key=ends.__getitem__)
        end = datetime.fromtimestamp(ends[address], UTC)
        return address, end, (end - datetime.now(UTC)).days

    def _refresh(self, address: str, config: ClientConfig) -> None:
        """Read the expiry time of the certificate at `address`. On failure, keep the cached
        time."""
        with suppress(ValueError):
            if end := certificate_end(config, Endpoint.parse(address), CONNECT_SECONDS_MAX):
                with self._lock:
                    self._expiry_times[address] = end


certificates = Certificates()
