"""The versions of a key and the retained range of revisions, prepared for display."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from console.domain.records import History, Key

BAR_WIDTH = 1000
COMPACTED_WIDTH = 120
"""The width of the section for compacted revisions in the history page's timeline bar."""
TICKS_MAX = 400


@dataclass(frozen=True, slots=True)
class Version:
    """One row in a key's history. `kv` is None for a deletion. `state` is "current", "old" or
    "deleted". `kind` is "create", "put", "delete", or "kept" for the version that survived the last
    compaction."""

    revision: int
    kind: str
    state: str
    kv: Key | None
    older: int
    """The revision of the previous version; 0 if it is unknown."""


def versions(history: History, baseline: Key | None, *, is_newest_known: bool) -> list[Version]:
    """List a key's versions, newest first. `baseline` is the key at the compact revision, if it
    existed then."""
    rows: list[Version] = []
    older = 0
    if baseline is not None and not history.left_out:
        rows.append(Version(baseline.mod_revision, "kept", "old", baseline, 0))
        older = baseline.mod_revision
    for event in history.events:
        state = "deleted" if event.is_delete else "old"
        rows.append(Version(event.revision, event.kind, state, event.now, older))
        older = event.revision
    rows.reverse()
    if rows and is_newest_known and rows[0].state == "old":
        rows[0] = replace(rows[0], state="current")
    return rows


@dataclass(frozen=True, slots=True)
class Window:
    """The uncompacted revisions, `first` to `newest`, as a timeline bar with a mark for each
    change."""

    compacted: int
    newest: int
    ticks: tuple[int, ...]

    @property
    def first(self) -> int:
        return self.compacted + 1

    @property
    def bar_start(self) -> int:
        return COMPACTED_WIDTH if self.compacted else 0

    @property
    def bar_width(self) -> int:
        return BAR_WIDTH - self.bar_start


def window(compacted: int, newest: int, revisions: Iterable[int] = ()) -> Window:
    start = COMPACTED_WIDTH if compacted else 0
    span = max(1, newest - compacted)
    inside = (r for r in revisions if compacted < r <= newest)
    positions = {start + (r - compacted) * (BAR_WIDTH - start - 4) // span for r in inside}
    return Window(compacted, newest, tuple(sorted(positions))[-TICKS_MAX:])
