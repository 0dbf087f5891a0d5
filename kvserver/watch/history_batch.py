"""Reads a batch of past events from the store, and builds watch responses from it.

A watcher needs past events if it starts at an old revision, or has fallen behind. A batch has the
events of all keys for consecutive revisions, so one read serves many watchers. An event's
*position* is its index in the batch."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

from kvserver.limits import WATCH_CATCH_UP_REVISIONS_MAX, WorkLimits
from kvserver.storage.mvcc.event import EVENTS_BYTES_MAX, Event
from kvserver.watch.delivery import CachedResponse
from kvserver.watch.encoded_events import EncodedEvents, History
from kvserver.watch.watcher import NUL, PREV_KV, Watcher

RESPONSE_BYTES_MAX: Final = 4_000_000
"""The maximum size of a response with several revisions. Most gRPC clients accept only 4 MiB."""
READ_BYTES: Final = 192 * 1024
"""The size limit for one read of past events from the store. A single event may exceed it."""
SHARED_RANGES_MAX: Final = 256
"""The number of watched ranges whose results are kept for other watchers of the same range."""


class HistoryBatch:
    """The past watch events of the revisions `first` to `last`. The caller loads them by calling
    `read` until `is_complete` is true.

    If there are too many events, `last` is lowered. If revision `first` alone has too many, the
    batch stays empty and the caller must use a `LongRevision`."""

    def __init__(self, history: History, first: int, last: int, limits: WorkLimits) -> None:
        self.first = first
        self.last = last
        self.compact_revision = history.compact_revision
        """The store's compact revision when this batch was created. After a later compaction, the
        batch must not read more events."""
        self.is_complete = False
        self._history = history
        self._bytes = 0
        self._next_read_events = limits.first_read_events
        self._limits = limits
        self._events: list[Event] = []
        self._revisions: list[int] = []
        self._positions_by_key: dict[bytes, list[int]] = {}
        self._keys: list[bytes] = []
        self._encoded = EncodedEvents(self._events, history)
        self._positions_by_range: dict[tuple[bytes, bytes], list[int]] = {}

    def read(self) -> int:
        """Read more events from the store into this batch, and return their number."""
        main = self.first
        sub = 0
        if self._events:
            main = self._events[-1].main
            sub = self._events[-1].sub + 1
        events = self._history.events_from(main, sub, self.last, self._next_read_events)
        bytes_before = self._bytes
        self._add(events)
        if len(events) < self._next_read_events and self._bytes - bytes_before < EVENTS_BYTES_MAX:
            self._complete(self.last)  # nothing more up to `last`
        elif (
            self._bytes >= self._limits.batch_bytes_max
            or len(self._events) >= self._limits.batch_events_max
            or events[-1].sub >= self._limits.revision_events_max
        ):
            # Leave out the newest revision, because some of its events may be unread.
            self._complete(events[-1].main - 1)
        else:
            bytes_each = (self._bytes - bytes_before) // len(events)
            self._next_read_events = max(
                1, min(self._limits.read_events_max, READ_BYTES // (bytes_each + 1))
            )
        return len(events)

    def _add(self, events: Sequence[Event]) -> None:
        for event in events:
            self._positions_by_key.setdefault(event.key, []).append(len(self._events))
            self._events.append(event)
            self._revisions.append(event.main)
            self._bytes += len(event.kv)

    def _complete(self, last: int) -> None:
        self.last = last
        self.is_complete = True
        self._keys = sorted(self._positions_by_key)

    def can_serve(self, watcher: Watcher) -> bool:
        return self.is_complete and self.first <= watcher.next_revision <= self.last

    def response(self, watcher: Watcher) -> CachedResponse:
        """Return the watcher's next response from this batch.

        It has the events of at most 1000 revisions, and never splits a revision (spec/watch.md
        V5)."""
        positions = self._positions_of(watcher.key, watcher.end)
        revisions = self._revisions
        # `positions[begin:stop]` are the events that the watcher hasn't received yet.
        begin = bisect_left(positions, bisect_left(revisions, watcher.next_revision))
        next_revision = self.last + 1
        stop = bisect_left(positions, bisect_left(revisions, next_revision))
        is_full = False
        # Stop at the first event that would exceed the limit on the number of revisions.
        if stop - begin > WATCH_CATCH_UP_REVISIONS_MAX:
            revision_count = 0
            previous_main = 0
            for index in range(begin, stop):
                main = revisions[positions[index]]
                if main != previous_main:
                    previous_main = main
                    revision_count += 1
                    if revision_count > WATCH_CATCH_UP_REVISIONS_MAX:
                        stop = index
                        next_revision = main
                        is_full = True
                        break
        bytes_max = min(watcher.stream.sink.batch_bytes_max, RESPONSE_BYTES_MAX)
        # Measure the response only if it might be too large. `_bytes` doesn't include the previous
        # values or the overhead of the encoding.
        if watcher.options & PREV_KV or self._bytes > bytes_max // 2:
            response = self._size_limited_response(
                positions[begin:stop], watcher.options, next_revision, bytes_max
            )
        else:
            entries = self._encoded.select(positions[begin:stop], watcher.options)
            response = CachedResponse(entries, next_revision)
        # "Full" means that the limit on revisions ended the response, not the limit on its size.
        response.is_full = is_full and response.next_revision == next_revision
        return response

    def _size_limited_response(
        self, positions: list[int], options: int, end: int, bytes_max: int
    ) -> CachedResponse:
        """Build a response from the events at `positions`. Stop before the revision that would make
        it larger than `bytes_max`, but always include one revision. `end` is the watcher's next
        revision if all events fit."""
        if self._encoded.with_prev_bytes > 2 * self._limits.batch_bytes_max:
            self._encoded = EncodedEvents(self._events, self._history)  # frees the cache
        entries: list[bytes] = []
        size = 0
        revision = 0
        earlier_count = 0  # the number of entries before those of `revision`
        for position in positions:
            if self._revisions[position] != revision:
                revision = self._revisions[position]
                earlier_count = len(entries)
            for entry in self._encoded.select((position,), options):
                entries.append(entry)
                size += len(entry)
            if earlier_count and size > bytes_max:
                return CachedResponse(entries[:earlier_count], revision)
        return CachedResponse(entries, end)

    def _positions_of(self, key: bytes, end: bytes) -> list[int]:
        """Return the ascending positions of this batch's events whose key is in [key, end)."""
        if not end:
            return self._positions_by_key.get(key, [])
        positions = self._positions_by_range.get((key, end))
        if positions is None:
            low = bisect_left(self._keys, key)
            high = len(self._keys) if end == NUL else bisect_left(self._keys, end)
            positions = []
            for changed_key in self._keys[low:high]:
                positions.extend(self._positions_by_key[changed_key])
            positions.sort()
            if len(self._positions_by_range) < SHARED_RANGES_MAX:
                self._positions_by_range[key, end] = positions
        return positions
