"""A revision with too many events for a `Slice`: it is read and encoded in steps."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvserver.watch.encoded import CachedResponse, EncodedEvents, History
from kvserver.watch.synced import LiveIndex
from kvserver.watch.watcher import Watcher

STEP_EVENTS: Final = 100


class LongRevision:
    """Its responses for the given watchers. Used like a `Slice`."""

    def __init__(
        self, history: History, revision: int, watchers: Iterable[Watcher], fragment_bytes: int
    ) -> None:
        self.compact_revision = history.compact_revision
        self.is_whole = False
        self._history = history
        self.revision = revision
        self._next_sub = 0
        self._joined_bytes_max = fragment_bytes // 16
        self._watchers = LiveIndex()
        self._responses: dict[tuple[bytes, bytes, int], CachedResponse] = {}
        """By the interval and kind of watchers."""
        for watcher in watchers:
            self._watchers.add(watcher)
            self._responses[watcher.key, watcher.end, watcher.kind] = CachedResponse(
                [], revision + 1
            )

    def read(self) -> int:
        """Read and encode some more events. Returns their number plus that of new entries."""
        revision = self.revision
        events = self._history.events_from(revision, self._next_sub, revision, STEP_EVENTS)
        encoded = EncodedEvents(events, self._history)
        count = len(events)
        for group, positions in self._watchers.match(events).items():
            for kind in group.by_kind:
                response = self._responses[group.key, group.end, kind]
                response.add(encoded.select(positions, kind), self._joined_bytes_max)
                count += len(positions)
        if events:
            self._next_sub = events[-1].sub + 1
        else:
            self.is_whole = True
        return count

    def can_serve(self, watcher: Watcher) -> bool:
        return (
            self.is_whole
            and watcher.next_revision == self.revision
            and (watcher.key, watcher.end, watcher.kind) in self._responses
        )

    def response(self, watcher: Watcher) -> CachedResponse:
        return self._responses[watcher.key, watcher.end, watcher.kind]
