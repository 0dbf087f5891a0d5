"""Reads and encodes the watch events of a very large revision, such as a deletion of many keys.

A watcher must get all its events of one revision in one response. Encoding them at once would block
the event loop, so the responses are built in short steps, and sent when they are complete."""

from __future__ import annotations

from collections.abc import Iterable

from kvserver.limits import WorkLimits
from kvserver.watch.delivery import CachedResponse
from kvserver.watch.encoded_events import EncodedEvents, History
from kvserver.watch.synced_watchers import SyncedWatchers
from kvserver.watch.watcher import Watcher

MATCHES_PER_STEP_MAX = 20_000
"""The limit on (events read in one step) * (watched ranges). With many ranges, a step reads fewer
events."""


class LongRevision:
    """Reads and encodes one revision with very many events in steps, for the given watchers."""

    def __init__(
        self,
        history: History,
        revision: int,
        watchers: Iterable[Watcher],
        fragment_bytes: int,
        limits: WorkLimits,
    ) -> None:
        self.compact_revision = history.compact_revision
        self.is_complete = False
        self.watchers = list(watchers)
        self._history = history
        self._revision = revision
        self._next_sub = 0
        self._step_events = limits.revision_step_events
        self._joined_bytes_max = fragment_bytes // 16
        """Encoded events are concatenated into byte strings of at most this size. The size is far
        below `fragment_bytes`, because a response can be split only between two byte strings."""
        self._watchers_by_range = SyncedWatchers()
        self._responses: dict[tuple[bytes, bytes, int], CachedResponse] = {}
        """The responses being built, by the watchers' key range and options."""
        for watcher in self.watchers:
            self._watchers_by_range.add(watcher)
            response = CachedResponse([], revision + 1)
            response.is_complete = False
            self._responses[watcher.key, watcher.end, watcher.options] = response

    def read(self) -> int:
        """Read and encode the next events of the revision. Return the amount of work done: the
        number of events read plus the number encoded."""
        revision = self._revision
        limit = min(self._step_events, 1 + MATCHES_PER_STEP_MAX // (1 + len(self._responses)))
        events = self._history.events_from(revision, self._next_sub, revision, limit)
        encoded = EncodedEvents(events, self._history)
        count = len(events)
        joined: dict[bytes, bytes] = {}
        for group, positions in (self._watchers_by_range.match(events) or {}).items():
            for options in group.by_options:
                entries = encoded.select(positions, options)
                response = self._responses[group.key, group.end, options]
                response.event_count += len(entries)
                response.entries += self._join(entries, joined)
                count += len(positions)
        if events:
            self._next_sub = events[-1].sub + 1
        else:
            self.is_complete = True
            for response in self._responses.values():
                response.is_complete = True
        return count

    def _join(self, entries: list[bytes], cache: dict[bytes, bytes]) -> list[bytes]:
        """Concatenate small encoded events, because very many small objects are slow to send and
        free. `cache` caches the results, so that watchers of overlapping ranges share them."""
        if not 0 < sum(map(len, entries)) <= self._joined_bytes_max:
            return entries
        joined = b"".join(entries)
        return [cache.setdefault(joined, joined)]

    def can_serve(self, watcher: Watcher) -> bool:
        return (
            self.is_complete
            and watcher.next_revision == self._revision
            and (watcher.key, watcher.end, watcher.options) in self._responses
        )

    def response(self, watcher: Watcher) -> CachedResponse:
        return self._responses[watcher.key, watcher.end, watcher.options]
