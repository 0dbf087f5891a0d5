"""Provides the watch events of a revision that deletes very many keys, in steps."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from kvserver.storage.mvcc.event import Event, event_of
from kvserver.storage.mvcc.long_delete import LongDelete, tombstone_pair
from kvserver.storage.mvcc.store import Store


class DeletionHistory:
    """The events of the newest revision: those of its `deletions`, and its other `events`.

    Later compactions wait until this object is freed. So the keys' previous values stay readable,
    unless a snapshot from the leader replaces the database (spec/watch.md N3)."""

    def __init__(
        self, store: Store, deletions: Sequence[LongDelete], events: Sequence[Event]
    ) -> None:
        self.revision = store.revision
        self.compact_revision = store.compact_revision
        self._store = store
        self._deletions = [(deletion.sub, deletion.keys) for deletion in deletions]
        self._events = events
        self._subs = [event.sub for event in events]
        self._open_read = store.compactions.open_reads.begin(store.revision - 1)

    def events_from(self, main: int, sub: int, last_revision: int, limit: int) -> list[Event]:
        assert main == last_revision == self.revision
        stop = sub + limit
        found = list(self._events[bisect_left(self._subs, sub) : bisect_left(self._subs, stop)])
        for first, keys in self._deletions:
            for at in range(max(sub, first), min(stop, first + len(keys))):
                found.append(event_of(*tombstone_pair(keys[at - first], main, at)))
        return sorted(found, key=lambda event: event.sub) if self._events else found

    def kv_at(self, key: bytes, revision: int) -> bytes | None:
        return self._store.kv_at(key, revision)
