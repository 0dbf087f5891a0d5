"""Sorts a role's permissions exactly as etcd does after a grant (spec/auth.md §4).

A role can have several permissions that start at the same key, such as [a, b) and [a, c). A new
grant for that key can replace only the first of them. Their order therefore affects what users may
do, and must be the same in Keydeck and etcd.

etcd appends the new permission and sorts by key with Go's quicksort (pdqsort), which may reorder
equal keys. This module reproduces that reordering.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from operator import attrgetter
from typing import Final

from kvserver.proto.auth_pb2 import Permission, Role

UNSTABLE_LENGTHS: Final = range(13, 50)
"""The lengths of a permission list for which Go's sort may reorder equal keys after a grant. For
other lengths Go uses insertion sort, which is stable."""
UINT64_MAX: Final = 2**64 - 1
_key_of = attrgetter("key")


def grant(role: Role, new: Permission) -> None:
    """Add a permission to a role, in etcd's order. If the role's first permission with that key has
    the same range end, change its type instead."""
    granted = role.keyPermission
    at = bisect_left(granted, new.key, key=_key_of)
    if at < len(granted) and (granted[at].key, granted[at].range_end) == (new.key, new.range_end):
        granted[at].permType = new.permType
    elif len(granted) + 1 in UNSTABLE_LENGTHS:
        items = [*granted, new]
        _quicksort(items, 0, len(items))
        role.CopyFrom(Role(name=role.name, keyPermission=sorted(items, key=_key_of)))
    else:
        granted.insert(bisect_right(granted, new.key, key=_key_of), new)


def _quicksort(items: list[Permission], low: int, high: int) -> None:
    """Do the part of Go's quicksort on `items[low:high]` that can reorder equal keys. The caller
    finishes with a stable sort. Go's fallback to heapsort is omitted, because permission lists
    never trigger it."""
    was_balanced = was_partitioned = True
    while high - low in UNSTABLE_LENGTHS:
        if not was_balanced:
            _shuffle_middle(items, low, high)
        keys = [permission.key for permission in items[low:high]]
        if was_balanced and was_partitioned and keys == sorted(keys):
            return
        quarter = len(keys) // 4
        _, median, _ = sorted([quarter, 2 * quarter, 3 * quarter], key=keys.__getitem__)
        pivot = low + median
        items[low], items[pivot] = items[pivot], items[low]
        if low and items[low - 1].key >= items[low].key:  # the pivot is the smallest key
            low, _ = _partition(items, low, high, takes_equal=True)
            continue
        end, was_partitioned = _partition(items, low, high, takes_equal=False)
        middle = end - 1
        items[low], items[middle] = items[middle], items[low]
        was_balanced = min(middle - low, high - middle) >= len(keys) // 8
        if middle - low < high - middle:
            _quicksort(items, low, middle)
            low = middle + 1
        else:
            _quicksort(items, middle + 1, high)
            high = middle


def _partition(
    items: list[Permission], low: int, high: int, *, takes_equal: bool
) -> tuple[int, bool]:
    """Partition `items[low:high]` around the pivot `items[low]`, as Go's quicksort does. Smaller
    keys move to the front; with `takes_equal`, equal keys do too. Return the index at which the
    front part ends, and whether the items were already partitioned."""
    bound = items[low].key
    if takes_equal:
        bound += b"\0"  # the next possible key
    front = {at for at in range(low + 1, high) if items[at].key < bound}
    end = low + 1 + len(front)
    misplaced = [at for at in range(low + 1, end) if at not in front]
    for left, right in zip(misplaced, sorted(front, reverse=True), strict=False):
        items[left], items[right] = items[right], items[left]
    return end, not misplaced


def _shuffle_middle(items: list[Permission], low: int, high: int) -> None:
    """Swap three middle items to pseudo-random positions, exactly as Go's quicksort does."""
    length = high - low
    state = length  # the seed of a xorshift random number generator
    middle = low + length // 4 * 2
    for at in (middle - 1, middle, middle + 1):
        state ^= state << 13 & UINT64_MAX
        state ^= state >> 7
        state ^= state << 17 & UINT64_MAX
        other = low + state % (1 << length.bit_length()) % length
        items[at], items[other] = items[other], items[at]
