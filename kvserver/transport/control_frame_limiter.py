"""Protects the server from floods of HTTP/2 frames that carry no request data.

Empty DATA, PRIORITY, SETTINGS, PING, RST_STREAM, WINDOW_UPDATE and unknown frames are cheap to
send, but must be parsed or answered. A client's allowance of such frames grows with time and with
its useful traffic: open and completed calls, messages and response bytes."""

from __future__ import annotations

from typing import Final

BYTES_PER_FRAME: Final = 64
"""A client may send one additional HTTP/2 control frame per this many bytes of responses."""

FRAMES_PER_MESSAGE: Final = 2
"""Control frames allowed per stream message: clients send a WINDOW_UPDATE for the stream and one
for the connection."""


class ControlFrameLimiter:
    """Counts one connection's control frames as a debt, which useful traffic and time pay off. The
    limit is exceeded when the debt is above `burst`."""

    __slots__ = ("_burst", "_checked_at", "_debt", "_rate", "_spent")

    def __init__(self, burst: int, per_second: float, now: float) -> None:
        self._burst = burst
        self._rate = per_second
        self._debt = 0.0
        self._checked_at = now
        self._spent = 0.0
        """How much the client has used of its allowance of HTTP/2 control frames."""

    def add(self, cost: int = 1) -> bool:
        """Count an HTTP/2 control frame with the weight `cost`. Return True if the count is so high
        that the caller must check the limit with `exceeded`."""
        self._debt += cost
        return self._debt > self._burst

    def exceeded(self, now: float, bytes_sent: int, calls: int, stream_messages: int = 0) -> bool:
        """Whether the client sent too many control frames for its traffic and the elapsed time."""
        earned = bytes_sent / BYTES_PER_FRAME + calls + stream_messages * FRAMES_PER_MESSAGE
        paid = min(self._debt, max(0.0, earned - self._spent))
        self._spent += paid
        self._debt -= paid
        self._debt = max(0.0, self._debt - (now - self._checked_at) * self._rate)
        self._checked_at = now
        return self._debt > self._burst
