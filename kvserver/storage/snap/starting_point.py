"""Finds the newest valid snapshot and the log after it, from which a member restarts."""

from __future__ import annotations

from typing import NamedTuple

from kvserver.limits import WAL_SEGMENT_BYTES
from kvserver.observability.logs import NULL_LOGGER, Logger
from kvserver.raft.types import Snapshot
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
    def last_term(self) -> int:
        """The term in which the log ends; 0 if it is empty."""
        last = self.contents.entries[-1] if self.contents.entries else self.snapshot
        return last.term if last else 0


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
