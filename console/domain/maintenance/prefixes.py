"""Sums statistics about keys, such as their sizes, for groups of keys with the same prefix.

The group of a key at depth n is its first n segments that end with a slash, or as many as it has.
`/registry/pods/default/a` is in `/registry/` at depth 1 and in `/registry/pods/` at depth 2. A key
without a slash is in the group of the empty prefix.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

SEPARATOR = b"/"
DEPTH_MAX = 4
GROUPS_MAX = 2_000
"""The maximum number of prefix groups. Beyond it, keys are grouped by shorter prefixes."""

Sum = TypeVar("Sum")


def group_of(key: bytes, depth: int) -> bytes:
    """Return a key's prefix up to its `depth`-th path segment that ends with a slash."""
    end = 0
    segments = 0
    # A leading separator doesn't end a segment.
    at = key.find(SEPARATOR, 1)
    while at != -1 and segments < depth:
        end = at + 1
        segments += 1
        at = key.find(SEPARATOR, end)
    return key[:end]


class Groups(Generic[Sum]):
    """Statistics summed by key prefix. If there are too many prefixes, shorter ones are used.
    `merge(into, other)` adds one sum to another."""

    def __init__(
        self,
        new: Callable[[], Sum],
        merge: Callable[[Sum, Sum], None],
        *,
        depth: int = DEPTH_MAX,
        groups_max: int = GROUPS_MAX,
    ) -> None:
        self._new = new
        self._merge = merge
        self._groups_max = groups_max
        self.depth = depth
        self.sums: dict[bytes, Sum] = {}

    def of(self, key: bytes) -> Sum:
        """Return the statistics object for the key's prefix. Callers must not keep it, because a
        later call may merge it with others."""
        group = group_of(key, self.depth)
        group_sum = self.sums.get(group)
        if group_sum is None:
            while len(self.sums) >= self._groups_max and self.depth:
                self.sums = rolled_up(self.sums, self.depth - 1, self._new, self._merge)
                self.depth -= 1
                group = group_of(key, self.depth)
            group_sum = self.sums.setdefault(group, self._new())
        return group_sum


def rolled_up(
    sums: dict[bytes, Sum], depth: int, new: Callable[[], Sum], merge: Callable[[Sum, Sum], None]
) -> dict[bytes, Sum]:
    """Regroup statistics by shorter key prefixes, of `depth` path segments. `new` creates an empty
    statistics object, and `merge` adds one to another."""
    coarse: dict[bytes, Sum] = {}
    for group, group_sum in sums.items():
        merge(coarse.setdefault(group_of(group, depth), new()), group_sum)
    return coarse


def largest(
    sums: dict[bytes, Sum], by: Callable[[Sum], int], count: int
) -> list[tuple[bytes, Sum]]:
    """Return the `count` (prefix, sum) pairs with the largest `by(sum)`, the largest first."""
    prefixes = sorted(sums, key=lambda prefix: (-by(sums[prefix]), prefix))
    return [(prefix, sums[prefix]) for prefix in prefixes[:count]]
