"""Measures whether a member's disks have room for a copy of its data and for its next log file.

A defragmentation and a snapshot from the leader both need such a copy. The results only become
metrics; the member doesn't act on them."""

from __future__ import annotations

import asyncio
import fcntl
import os
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

from kvserver.limits import SNAPSHOT_DISK_RESERVE_BYTES, WAL_SEGMENT_BYTES
from kvserver.platform.scheduler import Job, Scheduler
from kvserver.storage.backend.api import FileBackend
from kvserver.storage.datadir import TEMPORARY_PREFIXES, DataDir
from kvserver.storage.filesystem import FileSystem

INTERVAL_SECONDS = 3.0
MEASUREMENTS_KEPT = 4
"""The best of this many measurements is reported, because a file system needs up to a second per
gigabyte to free a deleted copy."""
BLOCK_BYTES = 512
"""The unit of `st_blocks`."""


class DiskSpace(NamedTuple):
    """The free space of one disk, and how much should be free."""

    name: str
    """`data`, or `wal` for a separate disk with the log."""
    free_bytes: int
    needed_bytes: int


class FreeSpace:
    """Measures the disks every few seconds, in a thread, so that a hanging disk doesn't block the
    metrics. Used only on the event loop."""

    def __init__(
        self, scheduler: Scheduler, fs: FileSystem, layout: DataDir, backend: FileBackend
    ) -> None:
        self._recent: deque[list[DiskSpace]] = deque(maxlen=MEASUREMENTS_KEPT)
        self._job = Job(scheduler.maintenance, self._measure)
        self._loop = scheduler.loop
        self._fs = fs
        self._layout = layout
        self._backend = backend

    @property
    def disks(self) -> list[DiskSpace]:
        best = {}
        measured = chain.from_iterable(self._recent)
        for disk in sorted(measured, key=lambda disk: disk.free_bytes - disk.needed_bytes):
            best[disk.name] = disk
        return sorted(best.values())

    def start(self) -> None:
        self._job.wake()

    def _measure(self) -> bool:
        in_use_bytes = self._backend.size_in_use_bytes
        disks = self._loop.run_in_executor(None, measure, self._fs, self._layout, in_use_bytes)
        disks.add_done_callback(self._store)
        return False

    def _store(self, disks: asyncio.Future[list[DiskSpace]]) -> None:
        self._recent.append([] if disks.cancelled() else disks.result())
        self._job.wake(INTERVAL_SECONDS)


def measure(fs: FileSystem, layout: DataDir, in_use_bytes: int) -> list[DiskSpace]:
    """Return the space of a member's disks, or an empty list if it can't be read."""
    try:
        if fs.volume(layout.wal) == fs.volume(layout.snap):
            return [_data_disk(fs, layout, in_use_bytes + WAL_SEGMENT_BYTES)]
        return [
            _data_disk(fs, layout, in_use_bytes + SNAPSHOT_DISK_RESERVE_BYTES),
            DiskSpace("wal", fs.free_bytes(layout.wal), WAL_SEGMENT_BYTES),
        ]
    except OSError:
        return []


def _data_disk(fs: FileSystem, layout: DataDir, needed_bytes: int) -> DiskSpace:
    """Measure the database's disk. The member's temporary copies reduce the need, because they use
    the room that is meant for them."""
    free_bytes = fs.free_bytes(layout.snap)
    if free_bytes < needed_bytes:
        blocks = {file.st_ino: file.st_blocks for file in _temporary_copies(layout.snap)}
        needed_bytes = max(0, needed_bytes - BLOCK_BYTES * sum(blocks.values()))
        # A copy may have been deleted since the first measurement.
        free_bytes = max(free_bytes, fs.free_bytes(layout.snap))
    return DiskSpace("data", free_bytes, needed_bytes)


def _temporary_copies(directory: str) -> Iterator[os.stat_result]:
    """Yield the temporary files on the database's disk, possibly more than once. Some are open but
    have no name: a snapshot for a client, or the database that a defragmentation has replaced."""
    for name in os.listdir(directory):
        if name.startswith(TEMPORARY_PREFIXES) or name.endswith(".snap.db"):
            with suppress(FileNotFoundError):
                yield os.stat(os.path.join(directory, name))
    volume = os.stat(directory).st_dev
    for handle in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # closed meanwhile
            file = os.fstat(handle)
            is_unnamed = file.st_dev == volume and file.st_nlink == 0
            # A deleted file of log messages is no copy. It is open only for writing.
            if is_unnamed and fcntl.fcntl(handle, fcntl.F_GETFL) & os.O_RDWR:
                yield file
