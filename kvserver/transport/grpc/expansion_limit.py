"""Limits how much larger decompression makes the requests of a client.

gzip can expand a message a thousand times, and the server keeps requests in many places, such as
the raft log and the keys of watches. Used only on the event loop."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvserver.transport.errors import RESOURCE_EXHAUSTED, RpcError

RATIO_MAX: Final = 16
"""Messages may always expand this many times. Bytes beyond that are taken from an allowance."""
ALLOWANCE_BYTES: Final = 32 * 1024 * 1024
REFILL_BYTES_PER_SECOND: Final = 256 * 1024
HOSTS_MAX: Final = 3
"""How many addresses can use separate allowances at a time. All others share one more."""


class ExpansionLimit:
    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._full_at: dict[str | None, float] = {}
        """When each allowance that is in use will be full again, in seconds of the clock."""

    def charge(self, host: str, compressed_bytes: int, size: int) -> None:
        """Count a message from `host` that has expanded to `size` bytes. Raises `RpcError` if the
        allowance is too small for it."""
        excess = size - RATIO_MAX * compressed_bytes
        if excess <= 0:
            return
        now = self._clock()
        used = self._full_at = {key: at for key, at in self._full_at.items() if at > now}
        key = host if host in used or len(used) < HOSTS_MAX else None
        full_at = used.get(key, now) + excess / REFILL_BYTES_PER_SECOND
        if (full_at - now) * REFILL_BYTES_PER_SECOND > max(ALLOWANCE_BYTES, excess + 1):
            raise RpcError(
                RESOURCE_EXHAUSTED,
                f"keydeck: too many requests that expand more than {RATIO_MAX} times; "
                "send them without compression, or later",
            )
        used[key] = full_at
