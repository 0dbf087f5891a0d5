"""Provides the watch events of a revision that deletes very many keys.

Creating an event for each deleted key at once would block the event loop. So only the list of keys
is kept, and the events are created in batches while they are sent."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from kvserver.storage.mvcc.event import Event, event_of
from kvserver.storage.mvcc.long_delete import LongDelete, tombstone_pair
from kvserver.storage.mvcc.store import Store


class DeletionHistory:
    """Provides the watch events of the store's newest revision, which has deleted very many keys.
    The events of `deletions` are created on demand, and merged with the revision's other `events`.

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
        self._sub_revisions = [event.sub for event in events]
        self._open_read = store.compactions.open_reads.begin(store.revision - 1)

    def events_from(self, main: int, sub: int, last_revision: int, limit: int) -> list[Event]:
        """Return up to `limit` events in order, from the sub revision `sub` on. The signature is
        that of `Store.events_from`, but `main` and `last_revision` must both be `self.revision`."""
        assert main == last_revision == self.revision
        end_sub = sub + limit
        first = bisect_left(self._sub_revisions, sub)
        end = bisect_left(self._sub_revisions, end_sub)
        events = list(self._events[first:end])
        for first_sub, keys in self._deletions:
            for key_sub in range(max(sub, first_sub), min(end_sub, first_sub + len(keys))):
                revision, record = tombstone_pair(keys[key_sub - first_sub], main, key_sub)
                events.append(event_of(revision, record))
        if self._events:
            events.sort(key=lambda event: event.sub)
        return events

    def kv_at(self, key: bytes, revision: int) -> bytes | None:
        return self._store.kv_at(key, revision)
