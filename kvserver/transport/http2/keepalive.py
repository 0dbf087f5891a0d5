"""Limits how often HTTP/2 clients may ping, and pings clients that are silent.

The limit follows gRPC's rules (spec/wire-api.md §3.3):

- A ping that comes too soon after the previous ping is a *strike*. The minimum interval is
  configurable. While no stream is open, it is two hours instead, unless `without_stream` is set.
- The third strike ends the connection.
- The strikes are reset when the server sends HEADERS or DATA, because clients ping after a response
  to measure the bandwidth."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

STRIKES_MAX: Final = 2
IDLE_PING_SECONDS_MIN: Final = 7200.0
PING_PAYLOAD: Final = b"keydeck\x00"
DRAIN_PAYLOAD: Final = b"drain\x00\x00\x00"
"""The payload of the ping that the server sends when it begins a graceful shutdown."""


class PingPolicy:
    """Detects a client that sends pings too often."""

    __slots__ = ("_interval_min", "_last", "_strikes", "_without_stream")

    def __init__(self, interval_seconds_min: float, without_stream: bool) -> None:
        self._interval_min = interval_seconds_min
        self._without_stream = without_stream
        self._last = float("-inf")
        self._strikes = 0

    def too_many(self, now: float, output_seen: bool, has_streams: bool) -> bool:
        """Record a ping from the client, and return whether the client pings too often.
        `output_seen` is whether the server has sent HEADERS or DATA since the previous ping."""
        last = self._last
        self._last = now
        if output_seen:
            self._strikes = 0
            return False
        if has_streams or self._without_stream:
            interval_min = self._interval_min
        else:
            interval_min = IDLE_PING_SECONDS_MIN
        if now - last < interval_min:
            self._strikes += 1
        return self._strikes > STRIKES_MAX


class Keepalive:
    """Pings a client that has been silent for `idle_seconds`. Closes the connection if the client
    doesn't respond within `timeout_seconds`."""

    __slots__ = ("_idle_seconds", "_last_read", "_loop", "_timeout", "_timer", "lost", "ping")

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        idle_seconds: float,
        timeout_seconds: float,
        ping: Callable[[], None],
        lost: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._idle_seconds = idle_seconds
        self._timeout = timeout_seconds
        self.ping = ping
        self.lost = lost
        self._last_read = loop.time()
        self._timer = loop.call_later(idle_seconds, self._check_idle)

    def on_read(self) -> None:
        self._last_read = self._loop.time()

    def close(self) -> None:
        self._timer.cancel()

    def _check_idle(self) -> None:
        silent_seconds = self._loop.time() - self._last_read
        if silent_seconds < self._idle_seconds:
            self._timer = self._loop.call_later(
                self._idle_seconds - silent_seconds, self._check_idle
            )
            return
        pinged_at = self._loop.time()
        self.ping()
        self._timer = self._loop.call_later(self._timeout, self._check_response, pinged_at)

    def _check_response(self, pinged_at: float) -> None:
        if self._last_read < pinged_at:
            self.lost()
        else:
            self._check_idle()
