"""Finds the newest valid snapshot and the log after it, from which a member restarts."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from kvserver.limits import WAL_SEGMENT_BYTES
from kvserver.observability.logs import NULL_LOGGER, Logger
from kvserver.raft.types import ConfState, EntryType, Snapshot
from kvserver.storage.filesystem import FileSystem
from kvserver.storage.snap.snapshotter import Snapshotter
from kvserver.storage.wal.end_file import WalEnd
from kvserver.storage.wal.errors import WalDamaged, WalLocked
from kvserver.storage.wal.payload import SnapshotRecord
from kvserver.storage.wal.reader import LogReader, WalContents
from kvserver.storage.wal.segment import is_locked, list_segments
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
    """Open the WAL at its newest committed snapshot record, or at its beginning if there is none
    (spec/storage.md §1). Raises `WalError`, also if the WAL ends before `synced`.

    The record needs no snapshot file; without one, the snapshot has no `data`. A file that the WAL
    doesn't record was left by a crash, and is skipped. No file is changed before the WAL is known
    to be intact."""
    if is_locked(fs, wal_directory):
        raise WalLocked(wal_directory)
    reader, snapshot = _read(fs, wal_directory, snapshotter, synced, log)
    wal = Wal.open(fs, wal_directory, _position(snapshot), segment_bytes=segment_bytes, log=log)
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
    # The newest file usually names the right record, and then the WAL is read only once.
    snapshot = next(snapshotter.newest_first(), None)
    with suppress(WalDamaged):
        reader = LogReader(_position(snapshot))
        contents = reader.read_files(fs, directory, synced)
        if _position(_newest(contents.snapshots, contents.hard_state.commit)) == _position(
            snapshot
        ):
            return reader, snapshot
    record = _find_record(fs, directory)
    at = _position(record)
    reader = LogReader(at)
    reader.read_files(fs, directory, synced)
    if snapshot and snapshot.index > at[0]:
        log.warn("snapshot is not used", index=snapshot.index, error="it is not yet committed")
    if record is None:
        return reader, None
    files = (found for found in snapshotter.newest_first() if _position(found) == at)
    return reader, next(files, Snapshot(*at, record.conf_state or ConfState()))


def _find_record(fs: FileSystem, directory: str) -> SnapshotRecord | None:
    """Return the newest committed snapshot record. Reads the segments from the last to its own.

    A record is skipped if a later segment begins at or below its index: a crash has interrupted
    the installation of that snapshot, and the member has received the entries instead."""
    commit, later_index, names = 0, 2**64, list_segments(fs, directory)[0]
    for name in reversed(names):
        reader = LogReader((2**64, None))  # collects no entries
        reader.read_file(fs, os.path.join(directory, str(name)), is_last=name is names[-1])
        commit = max(commit, reader.contents.hard_state.commit)
        if record := _newest(reader.contents.snapshots, min(commit, later_index - 1)):
            return record
        later_index = min(later_index, name.first_index)
    return None


def _newest(records: Iterable[SnapshotRecord], commit: int) -> SnapshotRecord | None:
    committed = (record for record in records if 0 < record.index <= commit)
    return max(committed, key=_position, default=None)


def _position(snapshot: Snapshot | SnapshotRecord | None) -> tuple[int, int]:
    return (snapshot.index, snapshot.term) if snapshot else (0, 0)
