"""Finds the newest valid snapshot and the log after it, from which a member restarts."""

from __future__ import annotations

from dataclasses import dataclass

from kvserver.limits import WAL_SEGMENT_BYTES
from kvserver.observability.logs import NULL_LOGGER, Logger
from kvserver.raft.types import EntryType, Snapshot
from kvserver.storage.filesystem import FileSystem
from kvserver.storage.snap.snapshotter import Snapshotter
from kvserver.storage.wal.end_file import WalEnd
from kvserver.storage.wal.errors import (
    SnapshotMismatch,
    SnapshotNotFound,
    WalFileNotFound,
    WalLocked,
)
from kvserver.storage.wal.reader import LogReader, WalContents
from kvserver.storage.wal.segment import is_locked
from kvserver.storage.wal.wal import Wal


@dataclass(slots=True)
class StoredLog:
    """The WAL's contents after the snapshot, and the snapshot, if there is one."""

    contents: WalContents
    snapshot: Snapshot | None

    @property
    def commit_index(self) -> int:
        """The last index that is known to be committed.

        A torn write can keep entries without the commit index that came with them, which would
        leave the member with voters that are several changes old. But a leader appends a conf
        change only after it has applied the previous one, so all but the last are committed.
        The founding entries, which have term 1, come from no leader and prove nothing."""
        commit = self.contents.hard_state.commit
        changes = [entry for entry in self.contents.entries if entry.type != EntryType.NORMAL]
        return max(commit, changes[-2].index) if changes[1:] and changes[-1].term > 1 else commit

    @property
    def committed_term(self) -> int:
        """The term of the last entry that is known to be committed; 0 if there is none."""
        commit = self.commit_index
        terms = [entry.term for entry in self.contents.entries if entry.index <= commit]
        return max(terms, default=self.snapshot.term if self.snapshot else 0)

    @property
    def snapshot_index(self) -> int:
        return self.snapshot.index if self.snapshot else 0

    @property
    def last_index(self) -> int:
        return self.contents.entries[-1].index if self.contents.entries else self.snapshot_index


@dataclass(slots=True)
class StartingPoint(StoredLog):
    """A `StoredLog` whose WAL is open for appending."""

    wal: Wal


def read_stored_log(
    fs: FileSystem, wal_directory: str, snapshotter: Snapshotter, synced: WalEnd | None
) -> StoredLog:
    """Return or raise what `open_starting_point` would, without changing or locking a file."""
    reader, snapshot = _read(fs, wal_directory, snapshotter, synced, NULL_LOGGER)
    return StoredLog(reader.contents, snapshot)


def open_starting_point(
    fs: FileSystem,
    wal_directory: str,
    snapshotter: Snapshotter,
    *,
    synced: WalEnd | None = None,
    segment_bytes: int = WAL_SEGMENT_BYTES,
    log: Logger = NULL_LOGGER,
) -> StartingPoint:
    """Open the WAL at the newest snapshot file that it records as committed, or at its beginning if
    there is none (spec/storage.md §1). Raises `WalError`, also if the WAL ends before `synced`.

    A snapshot file that the WAL doesn't record was left by a crash, and is skipped. No file is
    changed before the WAL is known to be intact."""
    if is_locked(fs, wal_directory):
        raise WalLocked(wal_directory)
    reader, snapshot = _read(fs, wal_directory, snapshotter, synced, log)
    at = (snapshot.index, snapshot.term) if snapshot else (0, 0)
    wal = Wal.open(fs, wal_directory, at, segment_bytes=segment_bytes, log=log)
    try:
        snapshotter.rename_damaged()
        wal.resume(reader)
    except BaseException:
        wal.close()
        raise
    return StartingPoint(reader.contents, snapshot, wal)


def _read(
    fs: FileSystem, directory: str, snapshotter: Snapshotter, synced: WalEnd | None, log: Logger
) -> tuple[LogReader, Snapshot | None]:
    for snapshot in snapshotter.newest_first():
        reader = LogReader((snapshot.index, snapshot.term))
        try:
            if reader.read_files(fs, directory, synced).hard_state.commit >= snapshot.index:
                return reader, snapshot
            reason = "it is not yet committed"
        except (SnapshotNotFound, SnapshotMismatch, WalFileNotFound) as error:
            reason = str(error)
        log.warn("snapshot is not used", index=snapshot.index, error=reason)
    reader = LogReader((0, 0))
    reader.read_files(fs, directory, synced)
    return reader, None
