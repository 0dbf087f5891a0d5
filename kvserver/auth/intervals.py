"""The set of keys that a user may read, or may write. It is built from the (key, range_end) pairs
of the user's permissions (spec/auth.md §1).

Intervals that touch or overlap are merged. So a user may access a range that no single permission
covers, if several permissions cover it together (spec/auth.md §4).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence

OPEN_END = b"\x00"
"""The special `range_end` which means that a key range has no upper bound."""


class Intervals:
    """An immutable set of keys, stored as sorted, disjoint key ranges."""

    __slots__ = ("_ends", "_firsts", "_open_from")

    def __init__(self, ranges: Iterable[tuple[bytes, bytes]]) -> None:
        """Build the set from (key, range_end) pairs. Pairs with an empty key or with an end before
        the key are ignored; old etcd releases stored them."""
        self._firsts: list[bytes] = []
        self._ends: list[bytes] = []
        self._open_from: bytes | None = None
        """The first key of the range that has no upper bound, if there is such a range."""
        for first, end in sorted(ranges):
            if not first:
                continue
            if end == OPEN_END:
                self._add_open(first)
            else:
                self._add(first, end or first + b"\x00")

    def _add_open(self, first: bytes) -> None:
        if self._ends and self._ends[-1] >= first:
            first = self._firsts.pop()
            self._ends.pop()
        if self._open_from is None:
            self._open_from = first

    def _add(self, first: bytes, end: bytes) -> None:
        """Add an interval. Intervals must be added in ascending order of their first keys."""
        if end <= first or self._open_from is not None:
            return
        if self._ends and self._ends[-1] >= first:
            self._ends[-1] = max(self._ends[-1], end)
        else:
            self._firsts.append(first)
            self._ends.append(end)

    def covers(self, key: bytes, range_end: bytes) -> bool:
        """Whether the set contains all of [key, range_end). The end must not be before the key."""
        if self._open_from is not None and key >= self._open_from:
            return True
        if range_end == OPEN_END:
            return False
        at = bisect_right(self._firsts, key) - 1
        return at >= 0 and key < self._ends[at] and range_end <= self._ends[at]

    def first_missing(self, keys: Sequence[bytes]) -> bytes | None:
        """Return the first key in the sorted `keys` that isn't in this set, or None if all are."""
        position = 0
        while position < len(keys):
            key = keys[position]
            if self._open_from is not None and key >= self._open_from:
                break
            at = bisect_right(self._firsts, key) - 1
            if at < 0 or key >= self._ends[at]:
                return key
            position = bisect_left(keys, self._ends[at], position)
        return None


def is_valid_grant(key: bytes, range_end: bytes) -> bool:
    """Whether the newest etcd allows granting a permission on this key range (spec/auth.md §4)."""
    if not key:
        return False
    return not range_end or range_end == OPEN_END or key < range_end
