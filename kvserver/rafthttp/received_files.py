"""The temporary files for a database received from the leader (spec/peer.md §4.2).

A member that lags too far behind gets the leader's whole database, and stores it in these files:

- `ReceivedBackend` is the new LMDB file.
- `SpooledImage` is only needed if the leader is etcd. It holds etcd's bbolt file (the image) until
  the rows are copied to LMDB. Copied parts are freed, so both files together need about the space
  of one database.

Both names start with `tmp`. After a crash, the next start removes such files (storage/datadir.py).

The constructors and `SpooledImage.read` run on the event loop. All other methods run in the thread
of `SnapshotReceiver`."""

from __future__ import annotations

import os
from collections.abc import Callable

from kvserver.storage.backend.api import FileBackend
from kvserver.storage.backend.environment import LOCK
from kvserver.storage.filesystem import FileSystem, require_space
from kvserver.storage.snap.snapshotter import snapshot_db_name

TEMPORARY_PREFIX = "tmp-received-"
OpenBackend = Callable[[str, int], FileBackend]
"""Opens a backend, given its path and its map size in bytes."""


class SpooledImage:
    """A temporary file with the part of the leader's database that has been received so far."""

    def __init__(self, fs: FileSystem, directory: str, number: int) -> None:
        """Create the file. `number` makes its name unique in this process."""
        self.size_bytes = 0
        self.freeable_bytes = 0
        self._fs = fs
        self._directory = directory
        self._read_ranges: list[tuple[int, int]] = []
        """The start and end of each part of the file that was read and isn't freed yet."""
        self._path = os.path.join(directory, f"{TEMPORARY_PREFIX}image-{number}")
        self.handle = fs.create(self._path)

    def write(self, data: bytes) -> None:
        require_space(self._fs, self._directory, len(data))
        self._fs.write(self.handle, data, self.size_bytes, sync=False)
        self.size_bytes += len(data)

    def read(self, handle: int, size: int, offset: int) -> bytes:
        """Read like `os.pread`, and remember the range for `free_read_pages`."""
        data = self._fs.read(handle, size, offset)
        start = offset
        if self._read_ranges:
            previous_start, previous_end = self._read_ranges[-1]
            if previous_end == offset:  # merge adjacent ranges
                self._read_ranges.pop()
                start = previous_start
        self._read_ranges.append((start, offset + len(data)))
        self.freeable_bytes += len(data)
        return data

    def free_read_pages(self) -> None:
        """Free the disk space of the parts of the file that `read` has returned. Those parts must
        not be read again."""
        for start, end in self._read_ranges:
            self._fs.deallocate(self.handle, start, end - start)
        self._read_ranges.clear()
        self.freeable_bytes = 0

    def remove(self) -> None:
        self._fs.close(self.handle)
        self._fs.unlink(self._path)


class ReceivedBackend:
    """The LMDB file built from the leader's database. It has a temporary name until `rename`."""

    def __init__(
        self, fs: FileSystem, directory: str, index: int, number: int, open_backend: OpenBackend
    ) -> None:
        """`index` is the snapshot's raft index. `number` makes the temporary name unique."""
        self._fs = fs
        self._directory = directory
        self._open_backend = open_backend
        self._temporary = os.path.join(directory, f"{TEMPORARY_PREFIX}{index:016x}-{number}")
        self._final = os.path.join(directory, snapshot_db_name(index))
        self._backend: FileBackend | None = None

    def open(self, map_bytes: int) -> FileBackend:
        self._backend = self._open_backend(self._temporary, map_bytes)
        return self._backend

    def rename(self) -> None:
        """Close the file, which must be complete, and give it its final name `<index>.snap.db`.
        Call this before passing the snapshot to raft."""
        self._close()
        self._remove(self._temporary + LOCK)
        # Replace atomically: a file for the same index may be waiting to be installed.
        self._fs.rename(self._temporary, self._final)
        self._fs.sync_dir(self._directory)

    def discard(self) -> None:
        self._close()
        self._remove(self._temporary, self._temporary + LOCK)

    def _close(self) -> None:
        backend = self._backend
        self._backend = None
        if backend is not None:
            backend.close()

    def _remove(self, *paths: str) -> None:
        for path in paths:
            if self._fs.exists(path):
                self._fs.unlink(path)
