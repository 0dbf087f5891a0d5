"""Limits the number and size of unacknowledged append messages to one follower.

These messages are "in flight", and together form the window. While the window is full, the leader
sends the follower no more entries.

Each message is identified by the index of its last entry. Acknowledging an index frees that message
and all earlier ones. Used only by the leader's `Progress` for that follower."""

from __future__ import annotations

from collections import deque

from kvserver.limits import INFLIGHT_BYTES_MAX
from kvserver.raft.errors import violation


class Inflights:
    __slots__ = ("_bytes", "_last_indexes", "_sizes", "is_full", "messages_max")

    def __init__(self, messages_max: int) -> None:
        self.messages_max = messages_max
        self.is_full = False
        self._last_indexes: deque[int] = deque()
        self._sizes: deque[int] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._last_indexes)

    def add(self, last_index: int, size_bytes: int = 0) -> None:
        """Record a sent append message whose last entry has `last_index`. Raises
        `InvariantViolation` if the window is full."""
        indexes = self._last_indexes
        if self.is_full:
            raise violation(
                "cannot send another append: the window (up to %d messages) is full",
                self.messages_max,
            )
        indexes.append(last_index)
        self._sizes.append(size_bytes)
        self._bytes += size_bytes
        self.is_full = len(indexes) >= self.messages_max or self._bytes >= INFLIGHT_BYTES_MAX

    def free_up_to(self, index: int) -> None:
        """Mark as acknowledged the append messages whose last entry is at or below `index`."""
        indexes = self._last_indexes
        while indexes and indexes[0] <= index:
            indexes.popleft()
            self._bytes -= self._sizes.popleft()
            self.is_full = self._bytes >= INFLIGHT_BYTES_MAX

    def clear(self) -> None:
        self._last_indexes.clear()
        self._sizes.clear()
        self._bytes = 0
        self.is_full = False
