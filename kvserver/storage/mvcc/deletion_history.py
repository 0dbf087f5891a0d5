"""Reads the events and previous values of a deletion of very many keys, in steps."""

from __future__ import annotations

from kvserver.storage.mvcc import long_delete
from kvserver.storage.mvcc.event import Event, event_of
from kvserver.storage.mvcc.long_delete import LongDelete, tombstone_pair
from kvserver.storage.mvcc.revision import RevisionKey, bound_after
from kvserver.storage.mvcc.store import Store
from kvserver.wire.responses import prev_kvs


class PreviousRecords:
    """Reads the previous values (`prev_kvs`) for a deletion of very many keys, in short steps.
    Compactions wait until this object is freed."""

    def __init__(self, store: Store, deletion: LongDelete) -> None:
        self.parts: list[bytes] = []
        """The encoded `prev_kvs` of the DeleteRangeResponse, one part for each step."""
        self._store = store
        self._keys = deletion.keys
        self._open_read = store.compactions.open_reads.begin(deletion.main - 1)

    def upcoming(self) -> list[RevisionKey]:
        """Return the revision keys of the records that the next call of `step` reads."""
        index, bound = self._store.index, bound_after(self._open_read.revision)
        first = len(self.parts) * long_delete.STEP_KEYS
        keys = self._keys[first : first + long_delete.STEP_KEYS]
        return [found for key in keys if (found := index.find(key, bound))]

    def step(self) -> bool:
        """Read the next records. Return True when all have been read."""
        self.parts.append(prev_kvs(self._store.backend.get_many(self.upcoming())))
        return len(self.parts) * long_delete.STEP_KEYS >= len(self._keys)


class DeletionHistory:
    """Provides the watch events for a deletion of very many keys (`LongDelete`).

    Later compactions wait until this object is freed. So the keys' previous values stay readable,
    unless a snapshot from the leader replaces the database (spec/watch.md N3)."""

    def __init__(self, store: Store, deletion: LongDelete) -> None:
        self.revision = deletion.main
        self.compact_revision = store.compact_revision
        self._store = store
        self._keys = deletion.keys
        self._open_read = store.compactions.open_reads.begin(deletion.main - 1)

    def events_from(self, main: int, sub: int, last_revision: int, limit: int) -> list[Event]:
        assert main == last_revision == self.revision
        keys = enumerate(self._keys[sub : sub + limit], sub)
        return [event_of(*tombstone_pair(key, main, position)) for position, key in keys]

    def kv_at(self, key: bytes, revision: int) -> bytes | None:
        return self._store.kv_at(key, revision)
