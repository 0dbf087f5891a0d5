"""Limits the number of unacknowledged append messages to one follower.

Each message is identified by the index of its last entry. Acknowledging an index frees that message
and all earlier ones. Used only by the leader's `Progress` for that follower."""

from __future__ import annotations

from collections import deque

from kvserver.raft.errors import violation


class Inflights:
    __slots__ = ("_last_indexes", "is_full", "messages_max")

    def __init__(self, messages_max: int) -> None:
        self.messages_max = messages_max
        self.is_full = False
        self._last_indexes: deque[int] = deque()

    def __len__(self) -> int:
        return len(self._last_indexes)

    def add(self, last_index: int) -> None:
        """Record a sent append message whose last entry has `last_index`. The caller must have
        checked that another unacknowledged message is allowed."""
        indexes = self._last_indexes
        if self.is_full:
            raise violation("append window of %d overrun", self.messages_max)
        indexes.append(last_index)
        self.is_full = len(indexes) >= self.messages_max

    def free_up_to(self, index: int) -> None:
        """Mark as acknowledged the append messages whose last entry is at or below `index`."""
        indexes = self._last_indexes
        while indexes and indexes[0] <= index:
            indexes.popleft()
            self.is_full = False

    def clear(self) -> None:
        self._last_indexes.clear()
        self.is_full = False
