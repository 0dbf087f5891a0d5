"""Finds the lines that differ between two texts, in limited time. No Django in here.

`difflib` takes minutes for a few thousand lines that repeat. This is Myers' greedy algorithm
(http://www.xmailserver.org/diff2.pdf), whose time grows with the number of differences, and those
are bounded.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

EDITS_MAX = 500
"""Texts with more differences than this count as one change from beginning to end."""


class Change(NamedTuple):
    """Lines `old_from` up to `old_to` are replaced by the new ones `new_from` up to `new_to`."""

    old_from: int
    old_to: int
    new_from: int
    new_to: int


def changes(old: Sequence[str], new: Sequence[str]) -> list[Change]:
    """In order. Adjacent changes are combined."""
    head = 0
    while head < min(len(old), len(new)) and old[head] == new[head]:
        head += 1
    tail = 0
    while tail < min(len(old), len(new)) - head and old[-1 - tail] == new[-1 - tail]:
        tail += 1
    # Numbers are compared faster than long lines.
    numbers: dict[str, int] = {}
    before, after = (
        [numbers.setdefault(line, len(numbers)) for line in side[head : len(side) - tail]]
        for side in (old, new)
    )
    return [Change(*(at + head for at in found)) for found in _changes(before, after)]


def _changes(old: list[int], new: list[int]) -> list[Change]:
    if not old or not new:
        return [Change(0, len(old), 0, len(new))] if old or new else []
    reached = _search(old, new)
    if reached is None:
        return [Change(0, len(old), 0, len(new))]
    found: list[Change] = []
    x, y = len(old), len(new)
    for edits in range(len(reached) - 1, 0, -1):
        # Back along the equal lines, then over the one that differs.
        furthest = reached[edits - 1]
        k = x - y
        is_insertion = k == -edits or (k != edits and furthest[k - 1] < furthest[k + 1])
        last_x = furthest[k + 1] if is_insertion else furthest[k - 1]
        last_y = last_x - (k + 1 if is_insertion else k - 1)
        next_x, next_y = (last_x, last_y + 1) if is_insertion else (last_x + 1, last_y)
        if found and (found[-1].old_from, found[-1].new_from) == (next_x, next_y):
            found[-1] = Change(last_x, found[-1].old_to, last_y, found[-1].new_to)
        else:
            found.append(Change(last_x, next_x, last_y, next_y))
        x, y = last_x, last_y
    return found[::-1]


def _search(old: list[int], new: list[int]) -> list[dict[int, int]] | None:
    """For 0, 1, 2... edits: how far into `old` they lead on each diagonal; the last leads to the
    end. None when it takes more than EDITS_MAX."""
    reached: list[dict[int, int]] = []
    furthest = {1: 0}
    for edits in range(min(len(old) + len(new), EDITS_MAX) + 1):
        now: dict[int, int] = {}
        for k in range(-edits, edits + 1, 2):
            if k == -edits or (k != edits and furthest[k - 1] < furthest[k + 1]):
                x = furthest[k + 1]
            else:
                x = furthest[k - 1] + 1
            y = x - k
            while x < len(old) and y < len(new) and old[x] == new[y]:
                x, y = x + 1, y + 1
            now[k] = x
            if x >= len(old) and y >= len(new):
                return [*reached, now]
        reached.append(now)
        furthest = now
    return None
