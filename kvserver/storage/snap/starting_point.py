"""Finds the newest valid snapshot and the log after it, from which a member restarts."""

from __future__ import annotations

from typing import NamedTuple

from kvserver.limits import WAL_SEGMENT_BYTES
from kvserver.observability.logs import NULL_LOGGER, Logger
from kvserver.raft.types import EntryType, Snapshot
from kvserver.storage.filesystem import FileSystem
from kvserver.storage.snap.snapshotter import Snapshotter
from kvserver.storage.wal.end_file import WalEnd
from kvserver.storage.wal.errors import SnapshotMismatch, SnapshotNotFound, WalFileNotFound
from kvserver.storage.wal.reader import WalContents
from kvserver.storage.wal.wal import Wal


class StartingPoint(NamedTuple):
    """The opened WAL, its contents after the snapshot, and the snapshot, if there is one."""

    wal: Wal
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

    A snapshot file that the WAL doesn't record was left by a crash, and is skipped."""

    def opened(at: tuple[int, int]) -> tuple[Wal, WalContents]:
        wal = Wal.open(fs, wal_directory, at, segment_bytes=segment_bytes, log=log)
        try:
            return wal, wal.read_all(synced)
        except BaseException:
            wal.close()
            raise

    for snapshot in snapshotter.newest_first():
        try:
            wal, contents = opened((snapshot.index, snapshot.term))
        except (SnapshotNotFound, SnapshotMismatch, WalFileNotFound) as reason:
            log.warn("snapshot is not used", index=snapshot.index, error=str(reason))
            continue
        if contents.hard_state.commit >= snapshot.index:
            return StartingPoint(wal, contents, snapshot)
        wal.close()
        log.warn("snapshot is not used", index=snapshot.index, error="it is not yet committed")
    wal, contents = opened((0, 0))
    return StartingPoint(wal, contents, None)
