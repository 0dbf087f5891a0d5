"""Rebuilds the key index from the records in the backend, in one pass in revision order. This takes
most of a member's startup time.

A running member builds the index of a leader's snapshot in short steps, so that it can still serve
requests."""

from __future__ import annotations

from kvserver.limits import WORK_LIMITS, WorkLimits
from kvserver.storage.backend.api import Pair
from kvserver.storage.mvcc.index import Index
from kvserver.storage.mvcc.revision import RevisionKey, is_tombstone
from kvserver.wire.key_value import key_of, numbers_of


class IndexBuilder:
    """Builds the key index from stored records, and collects the lease ID of each key. Pass all
    records to `add` in revision order."""

    __slots__ = ("index", "leases", "newest_revision")

    def __init__(self, limits: WorkLimits = WORK_LIMITS) -> None:
        self.index = Index(limits)
        self.leases: dict[bytes, int] = {}
        self.newest_revision: RevisionKey = b""
        """The revision of the last record."""

    def add(self, pairs: list[Pair]) -> None:
        index = self.index
        leases = self.leases
        for revision, record in pairs:
            key = key_of(record)
            lease = 0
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
    """Holds the key index of a database snapshot from the leader until the snapshot is installed.
    The index is built during the transfer, so that the installation is quick."""

    __slots__ = ("_builder", "_snapshot_index")

    def __init__(self) -> None:
        self._snapshot_index = 0
        self._builder: IndexBuilder | None = None

    def put(self, snapshot_index: int, builder: IndexBuilder) -> None:
        self._snapshot_index = snapshot_index
        self._builder = builder

    def take(self, snapshot_index: int) -> IndexBuilder | None:
        """Remove and return the key index built for the snapshot at this raft index, if any."""
        builder = self._builder
        self._builder = None
        return builder if snapshot_index == self._snapshot_index else None

    def discard(self, builder: IndexBuilder) -> None:
        """Free the key index in `builder`, if this object still holds it."""
        if self._builder is builder:
            self._builder = None
