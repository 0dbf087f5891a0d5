"""Reads the write-ahead log of a member, Keydeck's or etcd's, without locking or repairing it."""

from __future__ import annotations

import os
from dataclasses import dataclass, field

from kvserver.raft.types import Entry, HardState, Snapshot
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import FileSystem
from kvserver.storage.snap.snapshotter import Snapshotter, decode_file
from kvserver.storage.wal.errors import SnapshotMismatch, SnapshotNotFound, WalError, WalTorn
from kvserver.storage.wal.payload import decode_metadata
from kvserver.storage.wal.reader import LogReader
from kvserver.storage.wal.segment import list_segments, select_from
from kvserver.tools.cli.arguments import CommandFailed


@dataclass(frozen=True, slots=True)
class LogFiles:
    """The contents of a write-ahead log after its newest snapshot, or from a given index on."""

    node_id: int
    cluster_id: int
    hard_state: HardState
    entries: list[Entry]
    snapshot: Snapshot | None
    last_index: int
    problems: list[str] = field(default_factory=list)

    @property
    def snapshot_index(self) -> int:
        return self.snapshot.index if self.snapshot else 0


def read_log(fs: FileSystem, layout: DataDir, start_index: int = 0) -> LogFiles:
    """Read the write-ahead log from `start_index` on, by default after the newest snapshot. Raises
    WalError if the log is damaged, and CommandFailed if there is none."""
    if not fs.is_dir(layout.wal):
        raise CommandFailed(f"open {layout.wal}: no such file or directory. Is --wal-dir right?")
    problems: list[str] = []
    if start_index:
        return _read_from(fs, layout, (start_index - 1, 0), None, problems)
    for snapshot in _snapshots(fs, layout, problems):
        try:
            return _read_from(fs, layout, (snapshot.index, snapshot.term), snapshot, problems)
        except (SnapshotNotFound, SnapshotMismatch):
            continue  # the snapshot file was written, but its record in the log wasn't
    return _read_from(fs, layout, (0, 0), None, problems)


def _snapshots(fs: FileSystem, layout: DataDir, problems: list[str]) -> list[Snapshot]:
    """Return the snapshots, newest first, and add the unreadable ones to `problems`."""
    found = []
    for file in Snapshotter(fs, layout.snap).files() if fs.is_dir(layout.snap) else ():
        try:
            found.append(decode_file(fs.read_file(os.path.join(layout.snap, str(file)))))
        except ValueError as error:
            problems.append(f"The snapshot file {file} is damaged: {error}")
    return found


class UnanchoredLogReader(LogReader):
    """Reads the write-ahead log from any Raft index, not only from the index of a snapshot."""

    def __init__(self, at: tuple[int, int]) -> None:
        super().__init__(at)
        self._is_matched = True


def _read_from(
    fs: FileSystem,
    layout: DataDir,
    at: tuple[int, int],
    snapshot: Snapshot | None,
    problems: list[str],
) -> LogFiles:
    segments, _ = list_segments(fs, layout.wal)
    if not segments:
        raise CommandFailed(f"{layout.wal} has no log")
    chosen = select_from(segments, at[0], layout.wal)
    reader = LogReader(at) if snapshot is not None or at == (0, 0) else UnanchoredLogReader(at)
    for segment in chosen:
        path = os.path.join(layout.wal, str(segment))
        try:
            reader.read(path, fs.read_file(path), is_last=segment is chosen[-1])
        except WalTorn:
            break  # a running member is writing here, or was killed while writing
        except WalError as error:
            raise CommandFailed(str(error)) from None
    contents = reader.finish()
    metadata = decode_metadata(contents.metadata)
    return LogFiles(
        metadata.node_id,
        metadata.cluster_id,
        contents.hard_state,
        contents.entries,
        snapshot,
        contents.entries[-1].index if contents.entries else at[0],
        problems,
    )
