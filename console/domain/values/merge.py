"""Merges two edits of a text if they don't concern the same lines."""

from __future__ import annotations

from kvserver.client.line_diff import changes

LINES_MAX = 5_000


def merge(base: str, theirs: str, yours: str) -> str | None:
    """Merge two edits of the text `base`. Return None if they change the same or adjacent lines.

    A change that both edits make is applied once."""
    lines = base.splitlines(keepends=True)
    if max(len(lines), theirs.count("\n"), yours.count("\n")) > LINES_MAX:
        return None
    both = sorted({*_changes(lines, theirs), *_changes(lines, yours)})
    merged: list[str] = []
    at = 0
    last_end = -1
    for start, end, text in both:
        if start <= last_end:
            return None
        merged += [*lines[at:start], text]
        at = last_end = end
    return "".join([*merged, *lines[at:]])


def _changes(lines: list[str], edited: str) -> list[tuple[int, int, str]]:
    """Compare the original `lines` with the `edited` text. Return each changed region as (index of
    its first line, index after its last line, replacement text)."""
    new = edited.splitlines(keepends=True)
    return [
        (change.old_from, change.old_to, "".join(new[change.new_from : change.new_to]))
        for change in changes(lines, new)
    ]
