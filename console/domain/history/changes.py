"""Describes how an event changed a key's value: as short lines for a list of changes, or as a
diff."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from console.domain.records import Event
from console.domain.values.diff import Diff, compare_bytes
from console.domain.values.masking import masked_pair
from console.domain.values.value_summary import Summary, summary_of
from kvserver.admin.values.change_summary import summarize
from kvserver.admin.values.value_diff import Difference

COMPARED_BYTES_MAX = 256 * 1024
"""In a list of changes, larger values aren't compared with their previous version."""
DIFFERENCES_MAX = 100
KEPT_CHARACTERS_MAX = 200
"""Lists show only the beginning of a changed field, so the rest isn't kept in memory."""
LIST_INDEX = re.compile(r"\[\d+\]")
HAD_LEASE = "Had a lease, which may have expired"
"""The remark for a deleted key that had a lease. It is vague because the event doesn't say whether
the lease ended or a client deleted the key."""


@dataclass(frozen=True, slots=True)
class Line:
    """One line of the description of a change. It shows one of these:

    - `difference`: a changed field or word;
    - `remark`: a note such as "Same value";
    - `preview`: a summary of the whole value.

    Repeated changes to the same field or word share one line. `times` counts them, and `first_old`
    is the text before the oldest change."""

    key: bytes
    revision: int
    difference: Difference | None = None
    remark: str = ""
    preview: Summary | None = None
    times: int = 1
    first_old: str = ""

    @property
    def place(self) -> tuple[object, ...]:
        """A value that identifies the changed field or word, so that repeated changes can be
        grouped.

        For an added or removed word or list item, it includes the text, because different words or
        items can have the same position."""
        difference = self.difference
        if difference is None:
            return self.key, self.remark
        if _is_named(difference) or (difference.old and difference.new):
            return self.key, difference.path, difference.position
        return self.key, difference.path, difference.position, difference.old, difference.new

    def continues(self, older: Line) -> bool:
        """Whether this line and an `older` line with the same `place` changed the same field or
        word.

        For words and list items, the same position doesn't prove that, because they can move. So
        their texts must also connect: "b to c" continues "a to b", but "x to c" doesn't."""
        difference = older.difference
        if difference is None or _is_named(difference):
            return True
        is_replacement = difference.old and difference.new
        return not is_replacement or difference.new == self.first_old


def _is_named(difference: Difference) -> bool:
    """Whether the changed field is identified by names only, not by a list index or a word's
    position."""
    is_word = bool(difference.position or difference.trail) or not difference.path
    return not is_word and not LIST_INDEX.search(difference.path)


def lines_of(event: Event) -> list[Line]:
    """Describe an event, with secrets masked. There is at least one line."""
    line = Line(event.key, event.revision)
    if event.now is None:
        if event.prev and event.prev.lease:
            return [replace(line, remark=HAD_LEASE)]
        return [line]
    value = event.now.value
    if not value:
        return [replace(line, remark="Empty value")]
    before = event.prev.value if event.prev else None
    if before == value:
        return [replace(line, remark="Same value")]
    if event.kind == "put" and max(len(value), len(before or b"")) > COMPARED_BYTES_MAX:
        return [replace(line, remark="Too large to compare here")]
    if before:
        summary = summarize(before, value, masked_pair)
        if summary.is_formatting:
            return [replace(line, remark="Only the formatting changed")]
        if summary.differences:
            return _difference_lines(line, summary.differences)
    return [replace(line, preview=summary_of(value))]


def _difference_lines(line: Line, differences: tuple[Difference, ...]) -> list[Line]:
    lines = []
    for difference in differences[:DIFFERENCES_MAX]:
        old = difference.old[:KEPT_CHARACTERS_MAX]
        new = difference.new[:KEPT_CHARACTERS_MAX]
        lines.append(replace(line, difference=replace(difference, old=old, new=new), first_old=old))
    if more := len(differences) - len(lines):
        lines.append(replace(line, remark=f"{more} more in revision {line.revision}"))
    return lines


def describe(event: Event, bytes_max: int) -> Diff | None:
    """Return the diff of an event's old and new value, or None if they exceed `bytes_max`."""
    if event.size_bytes > bytes_max:
        return None
    before = event.prev.value if event.prev else None
    return compare_bytes(before, event.now.value if event.now else None)
