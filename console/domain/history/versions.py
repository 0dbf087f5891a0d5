"""The versions of a key and the retained range of revisions, prepared for display."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from console.domain.history.changes import Line, changed_fields, lines_of
from console.domain.records import Event, Key
from console.domain.values.page_budget import until_spent

BAR_WIDTH = 1000
COMPACTED_WIDTH = 120
"""The width of the section for compacted revisions in the history page's timeline bar."""
TICKS_MAX = 400
RIGHT_MARGIN = 4


@dataclass(frozen=True, slots=True)
class KeyVersions:
    """A page of a key's changes, newest first.

    The next page starts at `next_revision`, which is 0 on the last page.

    Finding a key's deletions needs a search of the cluster's history, which may stop early.
    `unread` is the newest revision that wasn't searched, or 0 if the search didn't stop early."""

    events: list[Event]
    next_revision: int = 0
    unread: int = 0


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
    lines: list[Line]

    @property
    def fields(self) -> list[str]:
        return changed_fields(self.lines)


def versions(page: KeyVersions, current: Key | None, compacted: int) -> list[Version]:
    """Return the rows for a page of a key's changes, newest first. `current` is the key as it is
    now, or None if it doesn't exist. `compacted` is the cluster's compact revision. If the
    page's time is used up, the oldest changes get no rows."""
    rows: list[Version] = []
    revisions = [*(event.revision for event in page.events), page.next_revision]
    for event, older in until_spent(zip(page.events, revisions[1:], strict=True)):
        state = "deleted" if event.is_delete else "old"
        if current and current.mod_revision == event.revision:
            state = "current"
        kind = "kept" if event.revision <= compacted else event.kind
        rows.append(Version(event.revision, kind, state, event.now, older, lines_of(event)))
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
    """Lay out the timeline bar for a cluster with this compact revision and `newest` revision. The
    uncompacted `revisions` get marks, whose x positions are `Window.ticks`."""
    start = COMPACTED_WIDTH if compacted else 0
    span = max(1, newest - compacted)
    inside = (revision for revision in revisions if compacted < revision <= newest)
    positions = {
        start + (revision - compacted) * (BAR_WIDTH - start - RIGHT_MARGIN) // span
        for revision in inside
    }
    return Window(compacted, newest, tuple(sorted(positions))[-TICKS_MAX:])
