"""Line differences of two texts, as rows for a template."""

from __future__ import annotations

from dataclasses import dataclass

from console.domain.values.decoders import (
    decode_hex,
    decode_kubernetes,
    is_kubernetes,
    is_text,
    visible,
)
from kvserver.client.line_diff import hunks

KINDS = {" ": "same", "+": "add", "-": "del"}
LINES_MAX = 5_000
"""The maximum number of lines per side; longer texts would take seconds to compare."""


@dataclass(frozen=True, slots=True)
class Row:
    """One line of a diff. `kind` is `same`, `add`, `del`, or `gap` for a note about omitted
    lines."""

    kind: str
    text: str

    @property
    def sign(self) -> str:
        return {"add": "+", "del": "−", "same": " ", "gap": "⋯"}[self.kind]


@dataclass(frozen=True, slots=True)
class Diff:
    rows: tuple[Row, ...]
    added: int
    removed: int
    is_too_long: bool = False

    @property
    def is_empty(self) -> bool:
        return not self.added and not self.removed and not self.is_too_long


def compare(before: str, after: str) -> Diff:
    """The differences between `before` and `after`, with three lines of context."""
    old, new = _lines(before), _lines(after)
    if max(len(old), len(new)) > LINES_MAX:
        return Diff((), 0, 0, is_too_long=before != after)
    rows: list[Row] = []
    shown = 0
    for hunk in hunks(old, new):
        _gap(rows, hunk.old.start - shown)
        rows += [Row(KINDS[sign], line) for sign, line in hunk.lines]
        shown = hunk.old.stop
    if rows:
        _gap(rows, len(old) - shown)
    added, removed = (sum(row.kind == kind for row in rows) for kind in ("add", "del"))
    return Diff(tuple(rows), added, removed)


def compare_bytes(before: bytes | None, after: bytes | None) -> Diff:
    """Compare two values line by line: as text if both are text or Kubernetes objects, otherwise as
    hex dumps. None counts as empty. The values of a Secret stay hidden."""
    sides = [value or b"" for value in (before, after)]
    if all(is_text(value) or is_kubernetes(value) for value in sides):
        return compare(*map(_readable, sides))
    return compare(*(decode_hex(value).text + "\n" if value else "" for value in sides))


def _readable(value: bytes) -> str:
    return decode_kubernetes(value).text if is_kubernetes(value) else visible(value.decode())


def _gap(rows: list[Row], lines: int) -> None:
    if lines:
        rows.append(Row("gap", f"{lines} unchanged line{'s' if lines > 1 else ''}"))


def _lines(text: str) -> list[str]:
    """Lines without line ends. A missing newline at the end of the text counts as a difference."""
    if not text:
        return []
    lines = text.split("\n")
    if lines[-1] == "":
        return lines[:-1]
    return [*lines[:-1], lines[-1] + "  (no newline at the end)"]
