"""Finds the most recent changes of a key range quickly, even in a busy cluster.

The history is read backwards, in growing spans of revisions, until enough changes are found. If
that takes too long, the keys with the highest mod_revision are listed instead."""

from __future__ import annotations

import time
from dataclasses import dataclass, field

from console.cluster_api import Reader
from console.domain.records import Event, Key
from kvserver.client.key_ranges import KeyRange

CHANGES_WANTED = 100
FIRST_WINDOW_REVISIONS = 100
WINDOW_GROWTH = 4
SEARCH_SECONDS = 0.7
"""How long the search for a key range's recent changes keeps going further back in the history."""


@dataclass(frozen=True, slots=True)
class RecentChanges:
    """The recent changes of a key range, newest first. `events` has every change since revision
    `start`. If those are too few for a page, `older` lists keys last changed before `start`."""

    events: tuple[Event, ...]
    start: int
    older: tuple[Key, ...]


def recent_changes(reader: Reader, keys: KeyRange, *, compacted: int, until: int) -> RecentChanges:
    began = time.monotonic()
    found: list[Event] = []
    window, start = FIRST_WINDOW_REVISIONS, until + 1
    while start > compacted + 1 and len(found) < CHANGES_WANTED:
        end, start = start - 1, max(compacted + 1, start - window)
        part = reader.history(keys, start=start, until=end)
        if not part.is_complete:  # its newest changes are missing
            start = end + 1
            break
        found += reversed(part.events)
        if part.left_out and part.events:
            start = part.events[0].revision
        window *= WINDOW_GROWTH
        if time.monotonic() - began > SEARCH_SECONDS:
            break
    older: tuple[Key, ...] = ()
    if len(found) < CHANGES_WANTED and start > compacted + 1:
        latest = reader.changed_last(keys, CHANGES_WANTED)
        older = tuple(key for key in latest if key.mod_revision < start)
    return RecentChanges(tuple(found), start, older[: CHANGES_WANTED - len(found)])


@dataclass(slots=True)
class KeyChanges:
    """The recent events of one key, newest first. If no events were read, `last` holds the key's
    current version instead."""

    key: bytes
    events: list[Event] = field(default_factory=list)
    last: Key | None = None

    @property
    def revision(self) -> int:
        if self.events:
            return self.events[0].revision
        assert self.last is not None
        return self.last.mod_revision

    @property
    def is_deleted(self) -> bool:
        return bool(self.events) and self.events[0].is_delete


def grouped(found: RecentChanges) -> list[KeyChanges]:
    """Group the changes by key, the most recently changed key first."""
    groups: dict[bytes, KeyChanges] = {}
    for event in found.events:
        groups.setdefault(event.key, KeyChanges(event.key)).events.append(event)
    for key in found.older:
        if key.key not in groups:
            groups[key.key] = KeyChanges(key.key, last=key)
    return list(groups.values())
