"""The rows of the timeline: one summary for each revision, that is, for each request."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby

from console.domain.records import Event
from console.domain.transfer.prefixes import common_folder

SAMPLE_EVENTS = 3
DELETIONS_MAX = 500
EVENT_BYTES = 200
"""The memory of an event without its values."""
VERBS = {"create": "created", "put": "changed", "delete": "deleted"}


@dataclass(slots=True)
class TimelineEntry:
    """What one revision did to the keys from `first` to `last`. `sample` has its first events,
    and `deletions` its first deletions. `times` counts it and the older entries folded into it."""

    revision: int
    first: bytes
    last: bytes
    kinds: Counter[str] = field(default_factory=Counter)
    sample: list[Event] = field(default_factory=list)
    deletions: list[Event] = field(default_factory=list)
    times: int = 1

    def add(self, event: Event) -> None:
        self.first, self.last = min(self.first, event.key), max(self.last, event.key)
        self.kinds[event.kind] += 1
        if len(self.sample) < SAMPLE_EVENTS:
            self.sample.append(event)
        if event.is_delete and len(self.deletions) < DELETIONS_MAX:
            self.deletions.append(event)

    @property
    def is_one_key(self) -> bool:
        return self.count == 1

    @property
    def count(self) -> int:
        return self.kinds.total()

    @property
    def more(self) -> int:
        return self.count - len(self.sample)

    @property
    def folder(self) -> bytes:
        """The deepest folder that contains all keys."""
        return common_folder(self.first, self.last)

    @property
    def verb(self) -> str:
        return VERBS[self.sample[0].kind if len(self.kinds) == 1 else "put"]

    @property
    def size_bytes(self) -> int:
        return sum(EVENT_BYTES + event.size_bytes for event in self.sample + self.deletions)


def entries_of(events: Iterable[Event]) -> Iterator[TimelineEntry]:
    """Summarise events that are sorted by revision, without keeping them."""
    for revision, group in groupby(events, lambda event: event.revision):
        entry = None
        for event in group:
            entry = entry or TimelineEntry(revision, event.key, event.key)
            entry.add(event)
        assert entry is not None
        yield entry


class Timeline:
    """Collects up to `rows_max` entries, newest first. With `folds`, entries that do the same to
    the same key share the row of the newest one."""

    def __init__(self, rows_max: int, *, folds: bool) -> None:
        self._rows_max, self._folds = rows_max, folds
        self._rows: dict[object, TimelineEntry] = {}

    @property
    def entries(self) -> list[TimelineEntry]:
        return list(self._rows.values())

    def extend(self, entries: Iterable[TimelineEntry]) -> int:
        """Add older entries. Return the revision of the first that doesn't fit, or 0."""
        for entry in entries:
            name = (entry.first, entry.verb) if self._folds and entry.is_one_key else entry.revision
            if name in self._rows:
                self._rows[name].times += 1
            elif len(self._rows) < self._rows_max:
                self._rows[name] = entry
            else:
                return entry.revision
        return 0
