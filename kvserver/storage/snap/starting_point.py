"""Finds the point from which a member restarts: the newest committed raft snapshot, and the log
after it.

A snapshot is stored in two steps: first as a `.snap` file, then as a *snapshot record* in the WAL.
After a crash, the files and the records may disagree. The records then decide which snapshot is
used.

The parameter `synced` is a position up to which the WAL is known to have been durable
(wal/end_file.py)."""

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

_ABOVE_ALL_INDEXES = 2**64


@dataclass(slots=True)
class StoredLog:
    """The WAL's contents after the snapshot, and the snapshot, if there is one."""

    contents: WalContents
    snapshot: Snapshot | None

    @property
    def commit_index(self) -> int:
        """The last index that is known to be committed.

        This can be higher than the stored commit index, because a crash can keep entries but lose
        the commit index that was written after them. With the stored index, the member could start
        with an outdated list of voters. As the only voter in that list, it could elect itself while
        the cluster has another leader.

        A leader appends a conf change only after it has applied the previous one. So all conf
        changes but the last are committed. This doesn't hold for the first entries of a new cluster
        (term 1), because no leader wrote them."""
        commit = self.contents.hard_state.commit
        changes = [entry for entry in self.contents.entries if entry.type != EntryType.NORMAL]
        if len(changes) < 2:
            return commit
        previous_change, last_change = changes[-2:]
        if last_change.term > 1:
            return max(commit, previous_change.index)
        return commit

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
    """Return the newest committed snapshot and the WAL's contents after it, without changing or
    locking any file. Raises `WalError` if the WAL is damaged or ends before `synced`."""
    reader, snapshot = _read_from_newest_snapshot(
        fs, wal_directory, snapshotter, synced, NULL_LOGGER
    )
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
    (spec/storage.md §1). Raises `WalError` if the WAL is locked, is damaged, or ends before
    `synced`.

    If the record's `.snap` file is missing, the returned snapshot has empty `data`. A `.snap` file
    without a WAL record is ignored, because a crash left it behind. No file is changed until the
    WAL is known to be intact."""
    if is_locked(fs, wal_directory):
        raise WalLocked(wal_directory)
    reader, snapshot = _read_from_newest_snapshot(fs, wal_directory, snapshotter, synced, log)
    wal = Wal.open(
        fs, wal_directory, _index_and_term(snapshot), segment_bytes=segment_bytes, log=log
    )
    try:
        snapshotter.rename_damaged()
        wal.resume(reader)
    except BaseException:
        wal.close()
        raise
    return StartingPoint(reader.contents, snapshot, wal)


def _read_from_newest_snapshot(
    fs: FileSystem, directory: str, snapshotter: Snapshotter, synced: WalEnd | None, log: Logger
) -> tuple[LogReader, Snapshot | None]:
    # Try the newest `.snap` file first. It usually matches the WAL's newest snapshot record, and
    # then the WAL is read only once.
    snapshot = next(snapshotter.newest_first(), None)
    with suppress(WalDamaged):
        reader = LogReader(_index_and_term(snapshot))
        contents = reader.read_files(fs, directory, synced)
        newest_record = _newest_committed(contents.snapshots, contents.hard_state.commit)
        if _index_and_term(newest_record) == _index_and_term(snapshot):
            return reader, snapshot
    record = _find_record(fs, directory)
    index, term = _index_and_term(record)
    reader = LogReader((index, term))
    reader.read_files(fs, directory, synced)
    if snapshot and snapshot.index > index:
        log.warn(
            "ignoring the newest snapshot file",
            index=snapshot.index,
            error="the log doesn't show that its index was committed",
        )
    if record is None:
        return reader, None
    for saved in snapshotter.newest_first():
        if _index_and_term(saved) == (index, term):
            return reader, saved
    return reader, Snapshot(index, term, record.conf_state or ConfState())


def _find_record(fs: FileSystem, directory: str) -> SnapshotRecord | None:
    """Return the WAL's newest usable record of a committed snapshot, or None.

    A record is unusable if a later segment starts at or below the snapshot's index. This happens
    when a crash interrupts the installation of a snapshot, and the leader then sends the entries
    instead.

    Example: segment 1 records a snapshot at index 100, and segment 2 starts at index 90. A read
    from index 100 would start in segment 2. It would miss the record, and report the WAL as
    damaged."""
    commit = 0
    later_segments_start = _ABOVE_ALL_INDEXES
    names, _ = list_segments(fs, directory)
    for name in reversed(names):
        reader = LogReader((_ABOVE_ALL_INDEXES, None))  # collects no entries
        reader.read_file(fs, os.path.join(directory, str(name)), is_last=name is names[-1])
        commit = max(commit, reader.contents.hard_state.commit)
        record = _newest_committed(reader.contents.snapshots, min(commit, later_segments_start - 1))
        if record is not None:
            return record
        later_segments_start = min(later_segments_start, name.first_index)
    return None


def _newest_committed(records: Iterable[SnapshotRecord], commit: int) -> SnapshotRecord | None:
    committed = (record for record in records if 0 < record.index <= commit)
    return max(committed, key=_index_and_term, default=None)


def _index_and_term(snapshot: Snapshot | SnapshotRecord | None) -> tuple[int, int]:
    return (snapshot.index, snapshot.term) if snapshot else (0, 0)
