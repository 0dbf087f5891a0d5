"""Limits control frames, which cause work but don't advance a request.

Empty DATA, PRIORITY, SETTINGS, PING, RST_STREAM, WINDOW_UPDATE and unknown frames are cheap to
send, but have to be parsed or answered. Each adds to a debt. Completed calls, messages and sent
bytes reduce it, because normal clients send such frames along with them; the rest is reduced over
time. Nothing is computed until the debt reaches a threshold.
"""

from __future__ import annotations

from typing import Final

BYTES_PER_FRAME: Final = 64
"""For each time the server sends this many bytes, the client may send one more control frame."""

FRAMES_PER_MESSAGE: Final = 2
"""Control frames allowed per stream message: clients send a WINDOW_UPDATE for the stream and one
for the connection."""


class ControlFrameLimiter:
    __slots__ = ("_burst", "_checked_at", "_debt", "_rate", "_spent")

    def __init__(self, burst: int, per_second: float, now: float) -> None:
        self._burst = burst
        self._rate = per_second
        self._debt = 0.0
        self._checked_at = now
        self._spent = 0.0
        """How many of the control frames that useful traffic has earned are already used up."""

    def add(self, cost: int = 1) -> bool:
        """Count a control frame with weight `cost`. Return whether to call `exceeded` now."""
        self._debt += cost
        return self._debt > self._burst

    def exceeded(
        self, now: float, bytes_sent: int, calls_ended: int, stream_messages: int = 0
    ) -> bool:
        """Whether the client sent too many control frames for its traffic and the elapsed time."""
        earned = bytes_sent / BYTES_PER_FRAME + calls_ended + stream_messages * FRAMES_PER_MESSAGE
        paid = min(self._debt, earned - self._spent)
        self._spent += paid
        self._debt -= paid
        self._debt = max(0.0, self._debt - (now - self._checked_at) * self._rate)
        self._checked_at = now
        return self._debt > self._burst
