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
        return f"@@ -{_range_text(self.old)} +{_range_text(self.new)} @@"


def _range_text(lines: range) -> str:
    """Format line indexes like `diff -u`: the first line's number (from 1) and the count."""
    if not lines:
        return f"{lines.start},0"  # an empty range has the number of the line before it
    if len(lines) == 1:
        return str(lines.start + 1)
    return f"{lines.start + 1},{len(lines)}"


def hunks(old: Sequence[str], new: Sequence[str]) -> Iterator[Hunk]:
    """Yield the differences between two lists of lines, grouped into hunks as by `diff -u`."""
    groups: list[list[Edit]] = []
    for edit in _line_changes(old, new):
        if not groups or edit.old_from - groups[-1][-1].old_to > 2 * CONTEXT_LINES:
            groups.append([])
        groups[-1].append(edit)
    for group in groups:
        first = group[0]
        last = group[-1]
        lead = min(CONTEXT_LINES, first.old_from)
        trail = min(CONTEXT_LINES, len(old) - last.old_to)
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


def _line_changes(old: Sequence[str], new: Sequence[str]) -> Iterator[Edit]:
    """Like `changes`, but search only among the lines that both texts have, as GNU diff does. The
    other lines can't match, and would use up `EDITS_MAX` in a long file with many changes."""
    shared = set(old) & set(new)
    old_indexes = [index for index, line in enumerate(old) if line in shared]
    new_indexes = [index for index, line in enumerate(new) if line in shared]
    edits = changes([old[index] for index in old_indexes], [new[index] for index in new_indexes])
    for edit in reversed(edits):
        del old_indexes[edit.old_from : edit.old_to]
        del new_indexes[edit.new_from : edit.new_to]
    old_from = 0
    new_from = 0
    for old_to, new_to in zip([*old_indexes, len(old)], [*new_indexes, len(new)], strict=True):
        if old_from < old_to or new_from < new_to:
            yield Edit(old_from, old_to, new_from, new_to)
        old_from = old_to + 1
        new_from = new_to + 1


def changes(old: Sequence[str], new: Sequence[str]) -> list[Edit]:
    """Return the edits that turn `old` into `new`, in order. Adjacent edits are combined."""
    head, tail = equal_ends(old, new)
    # Numbers are compared faster than long lines.
    numbers: dict[str, int] = {}
    before = [numbers.setdefault(line, len(numbers)) for line in old[head : len(old) - tail]]
    after = [numbers.setdefault(line, len(numbers)) for line in new[head : len(new) - tail]]
    return [
        Edit(head + edit.old_from, head + edit.old_to, head + edit.new_from, head + edit.new_to)
        for edit in _changes(before, after)
    ]


def equal_ends(old: Sequence[str], new: Sequence[str]) -> tuple[int, int]:
    """Return how many items are equal at the start, and how many of the others at the end."""
    shorter = min(len(old), len(new))
    head = 0
    while head < shorter and old[head] == new[head]:
        head += 1
    tail = 0
    while tail < shorter - head and old[-1 - tail] == new[-1 - tail]:
        tail += 1
    return head, tail


def _changes(old: list[int], new: list[int]) -> list[Edit]:
    """Follow the trace of `_search` backwards, and return its edits in order. As in Myers' paper,
    `x` is a position in `old`, `y` is a position in `new`, and `k` is the diagonal `x - y`."""
    if not old or not new:
        return [Edit(0, len(old), 0, len(new))] if old or new else []
    search_trace = _search(old, new)
    if search_trace is None:
        return [Edit(0, len(old), 0, len(new))]
    backwards: list[Edit] = []
    x = len(old)
    y = len(new)
    for edits in range(len(search_trace) - 1, 0, -1):
        # Go back past the equal lines, to the line that this edit inserted or deleted.
        furthest = search_trace[edits - 1]
        k = x - y
        is_insertion = k == -edits or (k != edits and furthest[k - 1] < furthest[k + 1])
        last_k = k + 1 if is_insertion else k - 1
        last_x = furthest[last_k]
        last_y = last_x - last_k
        next_x = last_x if is_insertion else last_x + 1
        next_y = last_y + 1 if is_insertion else last_y
        if backwards and (backwards[-1].old_from, backwards[-1].new_from) == (next_x, next_y):
            backwards[-1] = Edit(last_x, backwards[-1].old_to, last_y, backwards[-1].new_to)
        else:
            backwards.append(Edit(last_x, next_x, last_y, next_y))
        x = last_x
        y = last_y
    return backwards[::-1]


def _search(old: list[int], new: list[int]) -> list[dict[int, int]] | None:
    """Run Myers' diff algorithm and return its trace, or None if a work limit is exceeded.

    `x` is a position in `old`, `y` is a position in `new`, and `k = x - y` is their "diagonal".
    Item d of the trace maps each diagonal to the highest `x` that can be reached with d edits."""
    search_trace: list[dict[int, int]] = []
    furthest = {1: 0}
    comparisons = 0
    for edits in range(min(len(old) + len(new), EDITS_MAX) + 1):
        next_furthest: dict[int, int] = {}
        for k in range(-edits, edits + 1, 2):
            if k == -edits or (k != edits and furthest[k - 1] < furthest[k + 1]):
                x = furthest[k + 1]
            else:
                x = furthest[k - 1] + 1
            y = x - k
            start = x
            while x < len(old) and y < len(new) and old[x] == new[y]:
                x += 1
                y += 1
            next_furthest[k] = x
            if x >= len(old) and y >= len(new):
                return [*search_trace, next_furthest]
            comparisons += x - start
            if comparisons > COMPARISONS_MAX:
                return None
        search_trace.append(next_furthest)
        furthest = next_furthest
    return None
