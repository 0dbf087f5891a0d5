"""Sums statistics about keys, such as their sizes, for groups of keys with the same prefix.

The group of a key at depth n is its first n segments that end with a slash, or as many as it has.
`/registry/pods/default/a` is in `/registry/` at depth 1 and in `/registry/pods/` at depth 2. A key
without a slash is in the group of the empty prefix.
"""

from __future__ import annotations

from collections.abc import Callable

from console.domain.maintenance.sizes import PrefixUsage

SEPARATOR = b"/"
DEPTH_MAX = 4
GROUPS_MAX = 2_000
"""The maximum number of prefix groups. Beyond it, keys are grouped by shorter prefixes."""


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


class Groups:
    """Statistics summed by key prefix. If there are too many prefixes, shorter ones are used."""

    def __init__(self) -> None:
        self.depth = DEPTH_MAX
        self.sums: dict[bytes, PrefixUsage] = {}

    def of(self, key: bytes) -> PrefixUsage:
        """Return the statistics object for the key's prefix. Callers must not keep it, because a
        later call may merge it with others."""
        group = group_of(key, self.depth)
        group_sum = self.sums.get(group)
        if group_sum is None:
            while len(self.sums) >= GROUPS_MAX and self.depth:
                self.sums = rolled_up(self.sums, self.depth - 1)
                self.depth -= 1
                group = group_of(key, self.depth)
            group_sum = self.sums.setdefault(group, PrefixUsage())
        return group_sum


def rolled_up(sums: dict[bytes, PrefixUsage], depth: int) -> dict[bytes, PrefixUsage]:
    """Regroup statistics by shorter key prefixes, of `depth` path segments."""
    coarse: dict[bytes, PrefixUsage] = {}
    for group, group_sum in sums.items():
        coarse.setdefault(group_of(group, depth), PrefixUsage()).add(group_sum)
    return coarse


def largest(
    sums: dict[bytes, PrefixUsage], by: Callable[[PrefixUsage], int]
) -> list[tuple[bytes, PrefixUsage]]:
    """Return the (prefix, sum) pairs, the largest `by(sum)` first."""
    prefixes = sorted(sums, key=lambda prefix: (-by(sums[prefix]), prefix))
    return [(prefix, sums[prefix]) for prefix in prefixes]
