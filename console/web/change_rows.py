"""A row of History or Watch, as history/_row.html shows it."""

from __future__ import annotations

from dataclasses import dataclass

from console.domain.byte_text import show
from console.domain.history.folding import Fold
from console.domain.history.timeline import TimelineEntry
from console.domain.values.diff import Diff
from console.monitoring.authors import Change

KEY_BYTES_MAX = 2 * 1024


@dataclass(frozen=True, slots=True)
class Row:
    """One or more related changes (`fold`) that are shown as one row.

    `change` has the time and author of the newest change. On the History page, `restore_url` opens
    the preview that undoes that change. On the Watch page, `diff` is its raw diff."""

    fold: Fold
    change: Change
    restore_url: str = ""
    diff: Diff | None = None

    @property
    def entry(self) -> TimelineEntry:
        return self.fold.entry

    @property
    def is_one_key(self) -> bool:
        return self.fold.key_count == 1

    @property
    def shows_one_revision(self) -> bool:
        """Whether all lines of the row come from its newest revision. Only then does undoing that
        revision undo everything that the row shows."""
        return all(line.revision == self.entry.revision for line in self.fold.lines)

    @property
    def is_long(self) -> bool:
        """Whether the key is too long to be repeated in the row's links and labels."""
        return len(self.entry.first) > KEY_BYTES_MAX

    @property
    def name(self) -> str:
        key = self.entry.first
        return f"{show(key[:KEY_BYTES_MAX])}…" if self.is_long else show(key)
