"""Estimates whether a member's disks can hold the data that the leader will send."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from kvserver.limits import SNAPSHOT_DISK_RESERVE_BYTES, WAL_SEGMENT_BYTES
from kvserver.storage.datadir import DataDir, data_files
from kvserver.storage.filesystem import FileSystem, file_bytes


class Disks(NamedTuple):
    """The disks of a member's database and WAL, which may be the same."""

    fs: FileSystem
    layout: DataDir
    segment_bytes: int = WAL_SEGMENT_BYTES

    @property
    def wal(self) -> str:
        """An existing directory on the WAL's disk."""
        wal = self.layout.wal
        return wal if self.fs.is_dir(wal) else os.path.dirname(os.path.abspath(wal))

    def shortage(self, database_bytes: int, log_bytes: int, reused: Mapping[str, int]) -> str:
        """Return how much space must be free for a database and a log of these sizes, or "" if it
        is. `reused` has the sizes of the files whose space becomes available."""
        fs = self.fs
        snap = self.layout.snap
        # Add the log's size, because the database grows while the received log is applied: values
        # are written faster than compactions remove them.
        database_bytes += log_bytes
        needed_by_volume = Counter({fs.volume(self.wal): log_bytes + 2 * self.segment_bytes})
        margin_bytes = database_bytes // 8 + SNAPSHOT_DISK_RESERVE_BYTES
        needed_by_volume[fs.volume(snap)] += database_bytes + margin_bytes
        for path, size in reused.items():
            needed_by_volume[fs.volume(os.path.dirname(path))] -= size
        for directory in (snap, self.wal):
            needed = needed_by_volume[fs.volume(directory)]
            if needed > fs.free_bytes(directory):
                return f"{math.ceil(needed / 1e6):,} MB must be free in {directory}"
        return ""

    def newcomer_shortage(self, log_bytes: int, keeps_data: bool) -> str:
        """Return the `shortage` of a running member that waits to be let in. A database from the
        leader doesn't count, because the member can wait for space while it receives one."""
        reused = [] if keeps_data else data_files(self.fs, self.layout)
        return self.shortage(0, log_bytes, {path: file_bytes(self.fs, path) for path in reused})
