"""The rows of the timeline: one summary for each revision, that is, for each request."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby

from console.domain.records import Event
from console.domain.transfer.prefixes import common_folder

SAMPLE_EVENTS = 3
VERBS = {"create": "created", "put": "changed", "delete": "deleted"}


@dataclass(slots=True)
class TimelineEntry:
    """What one revision did to the keys from `first` to `last`. `sample` has its first events."""

    revision: int
    first: bytes
    last: bytes
    kinds: Counter[str] = field(default_factory=Counter)
    sample: list[Event] = field(default_factory=list)

    def add(self, event: Event) -> None:
        self.first, self.last = min(self.first, event.key), max(self.last, event.key)
        self.kinds[event.kind] += 1
        if len(self.sample) < SAMPLE_EVENTS:
            self.sample.append(event)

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
        return sum(event.size_bytes for event in self.sample)


def entries_of(events: Iterable[Event]) -> Iterator[TimelineEntry]:
    """Summarise events that are sorted by revision, without keeping them."""
    for revision, group in groupby(events, lambda event: event.revision):
        entry = None
        for event in group:
            entry = entry or TimelineEntry(revision, event.key, event.key)
            entry.add(event)
        assert entry is not None
        yield entry
