"""Protects the server from floods of HTTP/2 frames that carry no request data.

These *control frames* are empty DATA, PRIORITY, SETTINGS, PING, RST_STREAM, WINDOW_UPDATE and
unknown frames. They are cheap to send, but the server must parse or answer them.

A busy client needs many control frames. So the number that a client may send, its *allowance*,
grows with time and with its useful traffic: calls, stream messages and response bytes."""

from __future__ import annotations

from typing import Final

BYTES_PER_FRAME: Final = 64
"""A client may send one additional HTTP/2 control frame per this many bytes of responses."""

FRAMES_PER_MESSAGE: Final = 2
"""Control frames allowed per stream message: clients send a WINDOW_UPDATE for the stream and one
for the connection."""


class ControlFrameLimiter:
    """Counts the control frames that one connection sends beyond its allowance. Useful traffic and
    elapsed time reduce the count. The limit is exceeded when the count is above `burst`."""

    __slots__ = ("_burst", "_checked_at", "_excess_frames", "_rate", "_used_allowance")

    def __init__(self, burst: int, per_second: float, now: float) -> None:
        self._burst = burst
        self._rate = per_second
        self._excess_frames = 0.0
        self._checked_at = now
        self._used_allowance = 0.0
        """The total number of frames that useful traffic has removed from the count."""

    def add(self, cost: int = 1) -> bool:
        """Count an HTTP/2 control frame with the weight `cost`. Return True if the count is so high
        that the caller must check the limit with `exceeded`."""
        self._excess_frames += cost
        return self._excess_frames > self._burst

    def exceeded(
        self, now: float, bytes_sent: int, calls: int, stream_message_count: int = 0
    ) -> bool:
        """Subtract the allowed frames from the count. Return whether it is still above the limit.

        `bytes_sent`, `calls` and `stream_message_count` are totals since the connection was opened.
        Unused allowance from this traffic is kept for later; unused allowance from time is not."""
        allowance = bytes_sent / BYTES_PER_FRAME + calls + stream_message_count * FRAMES_PER_MESSAGE
        allowed_frames = min(self._excess_frames, max(0.0, allowance - self._used_allowance))
        self._used_allowance += allowed_frames
        self._excess_frames -= allowed_frames
        self._excess_frames = max(0.0, self._excess_frames - (now - self._checked_at) * self._rate)
        self._checked_at = now
        return self._excess_frames > self._burst
