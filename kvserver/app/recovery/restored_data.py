"""Recognizes a data directory that a restore has made, whether with kvutl or with etcdutl
(spec/bbolt.md R4)."""

from __future__ import annotations

import hashlib
from itertools import chain

from kvserver.raft.storage import MemoryStorage
from kvserver.raft.types import Snapshot
from kvserver.storage.backend.api import Backend, FileBackend
from kvserver.storage.backend.tables import (
    FINISHED_COMPACT_REVISION,
    META,
    SCHEDULED_COMPACT_REVISION,
)
from kvserver.storage.bbolt.importer import COPIED_TABLES
from kvserver.storage.bbolt.restore import FIRST_TERM
from kvserver.storage.mvcc.hash_scan import joined
from kvserver.storage.snap.starting_point import StoredLog

_AFTER_ALL_REVISIONS = b"\xff"


def is_from_restore(snapshot: Snapshot | None) -> bool:
    """Whether a restore has written this raft snapshot. Such a snapshot follows the entries that
    add the members. A founding member has the same entries, but no snapshot."""
    if snapshot is None:
        return False
    return snapshot.term == FIRST_TERM and snapshot.index == len(snapshot.conf_state.voters)


def needs_raise(log: StoredLog, backend: Backend) -> bool:
    """Whether etcd's directory comes from a restore that has kept the revisions, and has never
    served. `backend` has its converted database."""
    if not is_from_restore(log.snapshot) or any(entry.data for entry in log.contents.entries):
        return False
    # --bump-revision leaves an empty record and an unfinished compaction at the new revision. If
    # the compaction is finished, the record is from an earlier restore.
    scheduled = backend.get_from(META, SCHEDULED_COMPACT_REVISION)
    if scheduled is None or scheduled == backend.get_from(META, FINISHED_COMPACT_REVISION):
        return True
    return backend.scan(scheduled, _AFTER_ALL_REVISIONS, 2) != [(scheduled, b"")]


def restored_digest(log: MemoryStorage, backend: FileBackend) -> int:
    """Return a nonzero 64-bit digest of the restored data, or 0 if the directory wasn't restored or
    has since taken part in an election. Reads the whole database.

    Call this before the member first runs, because it then resumes an unfinished compaction. The
    digest leaves out the members and the cluster's settings, which the tools write differently."""
    if not is_from_restore(log.snapshot) or log.entries or log.hard_state.term > FIRST_TERM:
        return 0
    digest = hashlib.sha256(backend.get_from(META, SCHEDULED_COMPACT_REVISION) or b"")
    for rows in chain(backend.scan_all(), map(backend.items, COPIED_TABLES)):
        digest.update(joined(rows))
    return int.from_bytes(digest.digest()[:8]) or 1
