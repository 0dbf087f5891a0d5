"""Computes the checksums for HashKV and Hash requests (spec/kv.md X3 to X6).

HashKV covers the keys' history up to a revision, and Hash covers all tables. Both read many
records, so they run in short steps that don't block the event loop."""

from __future__ import annotations

from collections.abc import Iterator

from google_crc32c import extend as extend_crc

from kvserver.errors import Compacted, FutureRev
from kvserver.proto import rpc_pb2
from kvserver.storage.backend.api import Backend, Pair, RecordRange
from kvserver.storage.backend.tables import CONF_STATE, CONSISTENT_INDEX, META, TABLES, TERM
from kvserver.storage.mvcc.compaction import NEVER_COMPACTED
from kvserver.storage.mvcc.hash_scan import SEED, HashScan, KVHash, RecordFilter, joined
from kvserver.storage.mvcc.index import Index
from kvserver.storage.mvcc.revision import bound_after
from kvserver.storage.mvcc.store import Result, Store
from kvserver.wire.key_value import key_of

_RAFT_POSITION_KEYS = frozenset((CONSISTENT_INDEX, TERM, CONF_STATE))


class HashJob:
    """Computes the HashKV checksum at a revision; revision 0 means the current one. Call `step`
    until it returns True, then use `result` or `hash`."""

    __slots__ = ("_open_read", "_scan", "_store", "hash")

    def __init__(self, store: Store, revision: int) -> None:
        """Raises `FutureRev` if `revision` doesn't exist yet. Raises `Compacted` if `revision` is
        below the compact revision, and no compaction has saved its hash."""
        self._store = store
        compactions = store.compactions
        compact_revision = store.compact_revision
        # Reuse the hash that a compaction has computed, if it is for exactly this revision. After a
        # compaction at revision 0, that revision still means the current one (X7).
        self.hash = next(
            (stored for stored in compactions.hashes if stored.revision == revision != 0), None
        )
        if self.hash is None:
            if revision > store.revision:
                raise FutureRev
            if 0 < revision < compact_revision:
                raise Compacted
            # Make later compactions wait, because they would remove records that the hash covers.
            self._open_read = compactions.open_reads.begin(compact_revision)
        revision = revision or store.revision
        filter_current = _live_at(store.index, bound_after(revision))
        filter_surviving = _live_at(store.index, bound_after(compact_revision))
        self._scan = HashScan(
            store.backend,
            revision,
            compact_revision,
            filter_current,
            store.limits.hash_step_records,
            filter_surviving,
        )

    def step(self) -> bool:
        if self.hash is None and self._scan.step():
            self.hash = self._scan.result()
        return self.hash is not None

    def upcoming(self) -> RecordRange | None:
        """Return the range of records that the next step reads, so that they can be preloaded."""
        return self._scan.upcoming() if self.hash is None else None

    def result(self) -> Result:
        """Return the store's current revision and the encoded HashKVResponse without header
        (X4)."""
        assert self.hash is not None
        value, compacted, hashed = self.hash
        body = rpc_pb2.HashKVResponse(hash=value, compact_revision=compacted, hash_revision=hashed)
        return self._store.revision, body.SerializeToString()


def frozen_hash(store: Store, revision: int) -> KVHash | None:
    """Return the hash that a peer expects for `revision` after a compaction at revision 0, or None.

    A leader that runs etcd or Keydeck 0.3.0 then takes that compaction's hash for its current one,
    and asks its peers for revision 0. It would report the true hash as corruption (X7)."""
    frozen = KVHash(SEED, NEVER_COMPACTED, 0)
    is_frozen = store.compact_revision == 0 or frozen in store.compactions.hashes
    return frozen if revision == 0 and is_frozen else None


def _live_at(index: Index, bound: bytes) -> RecordFilter:
    """Return a filter that keeps each key's newest put before the revision key `bound`."""

    def filter_current(pairs: list[Pair]) -> list[Pair]:
        return [
            (revision, record)
            for revision, record in pairs
            if index.find(key_of(record), bound) == revision
        ]

    return filter_current


class BackendHash:
    """Computes the hash of a whole backend for the Hash RPC, up to 1,000 records per step.

    Raft's own state isn't included. Keydeck members with the same data have the same hash; etcd
    members have a different one."""

    def __init__(self, backend: Backend) -> None:
        self._snapshot = backend.open_snapshot()
        self._batches = self._table_batches()
        self._hash = 0

    def _table_batches(self) -> Iterator[tuple[str, list[Pair]]]:
        for table in sorted(TABLES):
            yield table, [(table.encode(), b"")]
            for pairs in self._snapshot.items(table):
                yield table, pairs

    def step(self) -> bool:
        next_batch = next(self._batches, None)
        if next_batch is None:
            self._snapshot.close()
            return True
        table, pairs = next_batch
        if table == META:
            pairs = [(key, value) for key, value in pairs if key not in _RAFT_POSITION_KEYS]
        self._hash = extend_crc(self._hash, joined(pairs))
        return False

    def upcoming(self) -> None:
        """Return None: no records need to be preloaded from disk, because the kernel reads ahead
        during this sequential scan."""

    def result(self) -> int:
        return self._hash

    def close(self) -> None:
        self._snapshot.close()
