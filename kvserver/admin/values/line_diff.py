"""Finds the lines that differ between two texts, in limited time.

It uses Myers' algorithm (http://www.xmailserver.org/diff2.pdf) with a limit on its work, because
`difflib` takes minutes for a few thousand repeating lines."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

EDITS_MAX = 500
COMPARISONS_MAX = 5_000_000
"""The limit on line comparisons. Beyond it, the differing region becomes one large change."""
CONTEXT_LINES = 3


class Edit(NamedTuple):
    """One change in a diff: the old lines `[old_from, old_to)` become the new lines `[new_from,
    new_to)`."""

    old_from: int
    old_to: int
    new_from: int
    new_to: int


class Hunk(NamedTuple):
    """Nearby changes with their context. Each line has a sign: `-`, `+` or a space."""

    old: range
    new: range
    lines: list[tuple[str, str]]

    @property
    def header(self) -> str:
        """The first line of the hunk in the format of `diff -u`."""
        old, new = (
            f"{side.stop}" if len(side) == 1 else f"{side.start + bool(side)},{len(side)}"
            for side in (self.old, self.new)
        )
        return f"@@ -{old} +{new} @@"


def hunks(old: Sequence[str], new: Sequence[str]) -> Iterator[Hunk]:
    groups: list[list[Edit]] = []
    for edit in changes(old, new):
        if not groups or edit.old_from - groups[-1][-1].old_to > 2 * CONTEXT_LINES:
            groups.append([])
        groups[-1].append(edit)
    for group in groups:
        first, last = group[0], group[-1]
        lead, trail = min(CONTEXT_LINES, first.old_from), min(CONTEXT_LINES, len(old) - last.old_to)
        lines: list[tuple[str, str]] = []
        position = first.old_from - lead
        for edit in group:
            lines += [(" ", line) for line in old[position : edit.old_from]]
            lines += [("-", line) for line in old[edit.old_from : edit.old_to]]
            lines += [("+", line) for line in new[edit.new_from : edit.new_to]]
            position = edit.old_to
        lines += [(" ", line) for line in old[position : position + trail]]
        old_lines = range(first.old_from - lead, last.old_to + trail)
        yield Hunk(old_lines, range(first.new_from - lead, last.new_to + trail), lines)


def changes(old: Sequence[str], new: Sequence[str]) -> list[Edit]:
    """Return the edits that turn `old` into `new`, in order. Adjacent edits are combined."""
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
    return [Edit(*(at + head for at in found)) for found in _changes(before, after)]


def _changes(old: list[int], new: list[int]) -> list[Edit]:
    if not old or not new:
        return [Edit(0, len(old), 0, len(new))] if old or new else []
    reached = _search(old, new)
    if reached is None:
        return [Edit(0, len(old), 0, len(new))]
    found: list[Edit] = []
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
            found[-1] = Edit(last_x, found[-1].old_to, last_y, found[-1].new_to)
        else:
            found.append(Edit(last_x, next_x, last_y, next_y))
        x, y = last_x, last_y
    return found[::-1]


def _search(old: list[int], new: list[int]) -> list[dict[int, int]] | None:
    """Run Myers' diff algorithm and return its trace, or None if a work limit is exceeded. Entry d
    maps each diagonal to the furthest position in `old` that d edits reach."""
    reached: list[dict[int, int]] = []
    furthest = {1: 0}
    comparisons = 0
    for edits in range(min(len(old) + len(new), EDITS_MAX) + 1):
        now: dict[int, int] = {}
        for k in range(-edits, edits + 1, 2):
            if k == -edits or (k != edits and furthest[k - 1] < furthest[k + 1]):
                x = furthest[k + 1]
            else:
                x = furthest[k - 1] + 1
            y, start = x - k, x
            while x < len(old) and y < len(new) and old[x] == new[y]:
                x, y = x + 1, y + 1
            now[k] = x
            if x >= len(old) and y >= len(new):
                return [*reached, now]
            comparisons += x - start
            if comparisons > COMPARISONS_MAX:
                return None
        reached.append(now)
        furthest = now
    return None
