"""Summarizes events for the timeline, the console's list of changes. One request can change many
keys in one revision, so the list has one entry for each revision."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from itertools import groupby

from console.domain.history.changes import Line, is_unchanged, lines_of
from console.domain.records import Event
from console.domain.transfer.prefixes import common_folder

SAMPLE_EVENTS = 128
"""Enough for all puts of a transaction, with the default of `--max-txn-ops`."""
DESCRIBED_EVENTS = 5
DELETIONS_MAX = 500
EVENT_BYTES = 200
"""The estimated memory use of an event, not counting its values."""
VERBS = {"create": "created", "put": "changed", "delete": "deleted"}


@dataclass
class TimelineEntry:
    """What one revision did to the keys from `first` to `last`. `sample` has its first events,
    and `deletions` its first deletions."""

    revision: int
    first: bytes
    last: bytes
    kinds: Counter[str] = field(default_factory=Counter)
    sample: list[Event] = field(default_factory=list)
    deletions: list[Event] = field(default_factory=list)

    def add(self, event: Event) -> None:
        self.first = min(self.first, event.key)
        self.last = max(self.last, event.key)
        self.kinds[event.kind] += 1
        if len(self.sample) < SAMPLE_EVENTS:
            self.sample.append(event)
        if event.is_delete and len(self.deletions) < DELETIONS_MAX:
            self.deletions.append(event)

    @cached_property
    def described(self) -> list[tuple[Event, list[Line]]]:
        """The first events that changed something, each with its description. If the revision only
        wrote the same values again, those events are described instead."""
        changed = [event for event in self.sample if not is_unchanged(event)]
        return [(event, lines_of(event)) for event in (changed or self.sample)[:DESCRIBED_EVENTS]]

    @property
    def is_one_key(self) -> bool:
        return self.count == 1

    @property
    def count(self) -> int:
        return self.kinds.total()

    @property
    def unkept_deletions(self) -> int:
        """How many of the revision's deletions aren't in `deletions`."""
        return self.kinds["delete"] - len(self.deletions)

    @property
    def folder(self) -> bytes:
        """The deepest folder that contains all keys."""
        return common_folder(self.first, self.last)

    @property
    def verb(self) -> str:
        if len(self.kinds) != 1:
            return VERBS["put"]
        [kind] = self.kinds
        return VERBS[kind]

    @property
    def size_bytes(self) -> int:
        return sum(EVENT_BYTES + event.size_bytes for event in self.sample + self.deletions)


def entries_of(events: Iterable[Event]) -> Iterator[TimelineEntry]:
    """Yield one summary for each revision. `events` must be sorted by revision."""
    for revision, group in groupby(events, lambda event: event.revision):
        entry = None
        for event in group:
            entry = entry or TimelineEntry(revision, event.key, event.key)
            entry.add(event)
        assert entry is not None
        yield entry
