"""Describes how an event changed a key's value: as short lines for a list of changes, or as a
diff."""

from __future__ import annotations

from dataclasses import dataclass, replace

from console.domain.records import Event
from console.domain.values.diff import DIFFERENCES_SHOWN, Diff, compare_if_small
from console.domain.values.masking import masked_pair
from console.domain.values.page_budget import COMPARED_BYTES_MAX, count_lines, if_small, timed
from console.domain.values.value_summary import Summary, summary_of
from kvserver.admin.history.change_summary import summarize
from kvserver.admin.values.value_diff import Difference

KEPT_CHARACTERS_MAX = 200
"""Lists show only the beginning of a changed field, so the rest isn't kept in memory."""
HAD_LEASE = "Had a lease, which may have expired"
"""The remark for a deleted key that had a lease. It is vague because the event doesn't say whether
the lease ended or a client deleted the key."""


@dataclass(frozen=True, slots=True)
class Line:
    """One line of the description of a change. It shows one of these:

    - `difference`: a changed field or word;
    - `remark`: a note such as "Same value";
    - `preview`: a summary of the whole value;
    - `omitted`: the number of further differences;
    - `is_left_out`: a link to the comparison, because a value is too large for a list."""

    difference: Difference | None = None
    remark: str = ""
    preview: Summary | None = None
    omitted: int = 0
    is_left_out: bool = False


LEFT_OUT = Line(is_left_out=True)


def lines_of(event: Event) -> list[Line]:
    """Describe an event, with secrets masked."""
    if event.now is None:
        return [Line(remark=HAD_LEASE)] if event.prev and event.prev.lease else []
    value = event.now.value
    if not value:
        return [Line(remark="Empty value")]
    before = event.prev.value if event.prev else None
    if before == value:
        return [Line(remark="Same value")]
    if event.kind == "put" and len(value) > COMPARED_BYTES_MAX:
        return [LEFT_OUT]  # the old value may not have been read
    if before:
        lines = if_small(compared_lines, before, value, bytes_max=COMPARED_BYTES_MAX)
        if lines != []:
            return lines or [LEFT_OUT]
    with timed():
        preview = summary_of(value, limit=if_small)
    return [LEFT_OUT if preview.is_left_out else Line(preview=preview)]


def compared_lines(before: bytes, after: bytes) -> list[Line]:
    """Describe how two values differ. The result is empty for binary values."""
    summary = summarize(before, after, masked_pair)
    if summary.is_formatting:
        return [Line(remark="Only the formatting changed")]
    differences = summary.differences
    lines = []
    for difference in differences[:DIFFERENCES_SHOWN]:
        old = difference.old[:KEPT_CHARACTERS_MAX]
        new = difference.new[:KEPT_CHARACTERS_MAX]
        lines.append(Line(replace(difference, old=old, new=new)))
    if more := len(differences) - len(lines):
        lines.append(Line(omitted=more))
    count_lines(len(lines))
    return lines


def changed_fields(lines: list[Line]) -> list[str]:
    """Return the names of the changed fields. The result is empty if any part of the change has no
    field name, as in plain text."""
    paths = {line.difference.path if line.difference else "" for line in lines}
    return [] if "" in paths else sorted(paths)


def is_unchanged(event: Event) -> bool:
    """Whether the event is known to have written the same value and lease again."""
    if event.now is None or event.prev is None:
        return False
    return event.now.value == event.prev.value and event.now.lease == event.prev.lease


def describe(event: Event) -> Diff | None:
    """Return the diff of an event's old and new value, or None if either is too large."""
    before = event.prev.value if event.prev else None
    return compare_if_small(before, event.now.value if event.now else None)
