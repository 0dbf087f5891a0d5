"""Rebuilds the index from the records in the backend, which takes most of the time of a start.

One pass over all records in revision order. A member that serves requests meanwhile adds them a few
at a time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvserver.storage.backend.api import Backend, Pair
from kvserver.storage.backend.tables import (
    FINISHED_COMPACT_REVISION,
    META,
    SCHEDULED_COMPACT_REVISION,
)
from kvserver.storage.mvcc.index import Index
from kvserver.storage.mvcc.revision import RevisionKey, is_tombstone, main_of
from kvserver.wire.key_value import key_of, numbers_of

if TYPE_CHECKING:
    from kvserver.storage.mvcc.compaction import CompactionJob
    from kvserver.storage.mvcc.store import LeaseBinder, Store


class IndexBuilder:
    """The index of some records and the leases of its live keys: `add` all of them in revision
    order."""

    __slots__ = ("index", "leases", "newest_revision")

    def __init__(self) -> None:
        self.index = Index()
        self.leases: dict[bytes, int] = {}
        self.newest_revision: RevisionKey = b""
        """The revision of the last record."""

    def add(self, pairs: list[Pair]) -> None:
        index, leases = self.index, self.leases
        for revision, record in pairs:
            key, lease = key_of(record), 0
            if is_tombstone(revision):
                index.add_tombstone(key, revision)
            else:
                create_revision, version, lease = numbers_of(record)
                index.add_put(key, revision, create_revision, version)
            if lease:
                leases[key] = lease
            elif leases:
                leases.pop(key, None)
        if pairs:
            self.newest_revision = pairs[-1][0]


class ReceivedIndex:
    """The key index of the database that was received last, until that database is installed. It is
    built while the database arrives, so that installing takes no long pause."""

    __slots__ = ("_builder", "_snapshot_index")

    def __init__(self) -> None:
        self._snapshot_index = 0
        self._builder: IndexBuilder | None = None

    def put(self, snapshot_index: int, builder: IndexBuilder) -> None:
        self._snapshot_index, self._builder = snapshot_index, builder

    def take(self, snapshot_index: int) -> IndexBuilder | None:
        """The index of the database received with this snapshot, once."""
        builder, self._builder = self._builder, None
        return builder if snapshot_index == self._snapshot_index else None

    def discard(self, builder: IndexBuilder) -> None:
        """Free this index, unless it was taken or replaced."""
        if self._builder is builder:
            self._builder = None


def rebuild(backend: Backend) -> IndexBuilder:
    """The index of everything the backend holds."""
    builder = IndexBuilder()
    for pairs in backend.scan_all():
        builder.add(pairs)
    return builder


def attach(leases: dict[bytes, int], lessor: LeaseBinder) -> None:
    """Give the leases their keys again (spec/lease.md M2)."""
    for key, lease in leases.items():
        if lessor.exists(lease):
            lessor.attach(lease, key)


def restore_revisions(store: Store, newest_revision: RevisionKey) -> CompactionJob | None:
    """Z5: the revision never goes back, and an unfinished compaction is done again."""
    finished = _stored_revision(store.backend, FINISHED_COMPACT_REVISION)
    scheduled = _stored_revision(store.backend, SCHEDULED_COMPACT_REVISION)
    newest = main_of(newest_revision) if newest_revision else 0
    store.revision = max(newest, finished, scheduled, 1)
    store.compact_revision = finished
    store.index.changes_floor = store.revision
    store.compactions.restart(finished)
    return store.compactions.resume(scheduled) if scheduled > finished else None


def _stored_revision(backend: Backend, key: bytes) -> int:
    stored = backend.get_from(META, key)
    return -1 if stored is None else main_of(stored)
