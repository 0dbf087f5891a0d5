"""Finds out when the certificates of members expire.

The handshake takes place in a background thread, at most once in REFRESH_SECONDS for each address.
The certificate is not verified here: the page about a cluster says whether its members are reached.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime

from kvserver.client import Endpoint
from kvserver.client.observation import Member
from kvserver.client.observer import certificate_end

REFRESH_SECONDS = 600.0
CONNECT_SECONDS_MAX = 3.0

Expiry = tuple[str, datetime, int]
"""Address, end of the certificate, days left."""


class Certificates:
    """Thread-safe."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(4, thread_name_prefix="certificates")
        self._lock = threading.Lock()
        self._ends: dict[str, float] = {}
        self._checked_at: dict[str, float] = {}

    def ends(self, members: Iterable[Member]) -> dict[str, float]:
        """Unix times by address, as far as they are known yet."""
        urls = {
            url
            for member in members
            for url in ([member.reached_at] if member.status else member.endpoints)
        }
        addresses = {url for url in urls if url.startswith("https://")}
        with self._lock:
            for address in addresses:
                if (
                    time.monotonic() - self._checked_at.get(address, float("-inf"))
                    > REFRESH_SECONDS
                ):
                    self._checked_at[address] = time.monotonic()
                    self._pool.submit(self._refresh, address)
            return {address: self._ends[address] for address in addresses & self._ends.keys()}

    def soonest(self, members: Iterable[Member]) -> Expiry | None:
        """The certificate that expires first."""
        ends = self.ends(members)
        if not ends:
            return None
        address = min(ends, key=ends.__getitem__)
        end = datetime.fromtimestamp(ends[address], UTC)
        return address, end, (end - datetime.now(UTC)).days

    def _refresh(self, address: str) -> None:
        """If an address doesn't answer, the previous result stays."""
        with suppress(ValueError):
            if end := certificate_end(Endpoint.parse(address), CONNECT_SECONDS_MAX):
                with self._lock:
                    self._ends[address] = end


certificates = Certificates()
