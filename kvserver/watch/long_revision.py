"""A revision with too many events for a `Slice`: it is read and encoded in steps."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvserver.watch.encoded import EncodedEvents, History
from kvserver.watch.synced import LiveIndex
from kvserver.watch.watcher import Watcher

STEP_EVENTS: Final = 100


class LongRevision:
    """Its responses for those of `watchers` whose next revision it is. Used like a `Slice`."""

    def __init__(self, history: History, revision: int, watchers: Iterable[Watcher]) -> None:
        self.compact_revision = history.compact_revision
        self.is_whole = False
        self._history = history
        self._revision = revision
        self._next_sub = 0
        self._watchers = LiveIndex()
        self._entries: dict[tuple[bytes, bytes, int], list[bytes]] = {}
        """By the interval and kind of watchers."""
        for watcher in watchers:
            if watcher.next_revision == revision:
                self._watchers.add(watcher)
                self._entries[watcher.key, watcher.end, watcher.kind] = []

    def read(self) -> int:
        """Read and encode some more events. Returns their number plus that of new entries."""
        revision = self._revision
        events = self._history.events_from(revision, self._next_sub, revision, STEP_EVENTS)
        encoded = EncodedEvents(events, self._history)
        count = len(events)
        for group, positions in self._watchers.match(events).items():
            for kind in group.by_kind:
                self._entries[group.key, group.end, kind] += encoded.select(positions, kind)
                count += len(positions)
        if events:
            self._next_sub = events[-1].sub + 1
        else:
            self.is_whole = True
        return count

    def can_serve(self, watcher: Watcher) -> bool:
        return (
            self.is_whole
            and watcher.next_revision == self._revision
            and (watcher.key, watcher.end, watcher.kind) in self._entries
        )

    def batch(self, watcher: Watcher) -> tuple[list[bytes], int]:
        return self._entries[watcher.key, watcher.end, watcher.kind], self._revision + 1
