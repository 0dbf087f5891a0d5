"""Writes a snapshot's bbolt database (the image) to a temporary file, in short steps.

An image can't be sent to a client while it is being built, for two reasons:

- Its first page and the stream's first message contain its size, which is only known at the end.
- A slow client would keep an LMDB read transaction open, which makes the database file grow.

So the image is first written to a temporary *spool file*, and then streamed from that file.

The event loop reads LMDB and builds pages (`step`); a thread writes them (`write`) and later reads
them (`read`). The thread makes only two long system calls per megabyte, so neither side waits for
the GIL (member/disk/flush_thread.py describes the problem).
"""

from __future__ import annotations

import os
import tempfile
import threading
from collections.abc import Iterator
from contextlib import closing
from typing import Protocol

from kvserver.limits import WAL_SEGMENT_BYTES
from kvserver.platform import system
from kvserver.storage.bbolt.tables import View, bucket_slices, storage_version
from kvserver.storage.bbolt.writer import ImageWriter
from kvserver.storage.filesystem import FileSystem, RealFileSystem, closing_handle, require_space

TEMPORARY_PREFIX = "tmp-snapshot-"
"""The name prefix of a backup's temporary file, if the file system can't create unnamed files.
Leftover files with this prefix are deleted at startup."""
SYNC_BYTES = 8 * 1024 * 1024
"""The temporary file is synced in pieces of this size. Otherwise the kernel would flush hundreds of
megabytes at once and delay the WAL's syncs."""
BURST_BYTES = 2 * WAL_SEGMENT_BYTES
"""The disk space that the member's own writes may use between two checks of the free space. It
allows for one new WAL segment and one flush."""
CHECK_SECONDS = 0.02
"""The interval at which the free disk space is checked while a snapshot is being sent."""
WRITE_BYTES = 1 << 20
STEP_RECORDS = 250
"""The number of records that are copied into a backup before other requests can run. Copying them
takes about 0.3 ms."""


class ClosableView(View, Protocol):
    def close(self) -> None: ...


class ImageBuilder:
    """Builds a bbolt database from a view of the backend, in steps on the event loop. The last step
    closes the view, unless `keeps_view` is set."""

    def __init__(self, view: ClosableView, *, keeps_view: bool = False) -> None:
        self._keeps_view = keeps_view
        self.version = storage_version(view)
        self.metas = b""
        """The two meta pages at the start of the bbolt file. They are set once the database is
        complete."""
        self._view = view
        self._writer = ImageWriter()
        self._steps = self._build()

    def _build(self) -> Iterator[None]:
        writer = self._writer
        for name, slices in bucket_slices(self._view, self.version):
            writer.begin(name)
            for pairs in slices:
                for first in range(0, len(pairs), STEP_RECORDS):
                    writer.add(pairs[first : first + STEP_RECORDS])
                    yield
            writer.end()
        self.metas = writer.finish()

    def step(self) -> bool:
        """Build the next pages, in under a millisecond. Return whether the database is complete."""
        for _ in self._steps:  # runs one step, if any is left
            return False
        if not self._keeps_view:
            self.close()
        return True

    @property
    def size_bytes(self) -> int:
        """Return the size of the bbolt database. Only valid after the last `step`."""
        return self._writer.size_bytes

    @property
    def waiting_bytes(self) -> int:
        """The size of the pages that the next `take` returns."""
        return self._writer.waiting_bytes

    def take(self) -> bytes:
        """Return the pages that were finished since the last call."""
        return self._writer.take()

    def close(self) -> None:
        """Close the view of the backend. Can be called more than once."""
        self._steps = iter(())
        self._view.close()


def write_image(fs: FileSystem, view: ClosableView, path: str) -> None:
    """Write a bbolt database to the new file `path`, and close `view`. Blocks."""
    with closing(ImageBuilder(view)) as builder, closing_handle(fs, fs.create(path)) as handle:
        written = 0
        is_complete = False
        while not is_complete:
            is_complete = builder.step()
            if builder.waiting_bytes >= WRITE_BYTES or is_complete:
                pages = builder.take()
                fs.write(handle, pages, written, sync=False)
                written += len(pages)
        fs.write(handle, builder.metas, 0, sync=False)
        fs.sync(handle)


class SpoolFile:
    """The temporary file from which a snapshot is streamed. Only one thread may use it.

    A slow client can keep this file for a long time. If the disk filled up meanwhile, the member's
    next write would fail and stop the member. So a background thread watches the free space. When
    space is low, the thread frees the part of the file that was already read. If that isn't enough,
    it deletes the file, and only the snapshot fails."""

    def __init__(self, directory: str, expected_bytes: int = 0) -> None:
        """Create the file. Raises OSError, e.g. if there is no room for `expected_bytes`."""
        self._directory = directory
        self._require_space(expected_bytes, expected_bytes)
        self._file = tempfile.TemporaryFile(  # noqa: SIM115  # closed by `close`
            prefix=TEMPORARY_PREFIX, dir=directory, buffering=0
        )
        self._written_bytes = 0
        self._read_bytes = 0
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._failure: tuple[object, ...] = ()

    def _require_space(self, new_bytes: int, file_bytes: int) -> None:
        """Raise OSError unless the disk has room for `new_bytes` plus a safety margin.

        The margin is `BURST_BYTES`, or the snapshot's size `file_bytes` if that is smaller. So a
        small database can still be saved when the disk is nearly full."""
        require_space(RealFileSystem(), self._directory, new_bytes + min(file_bytes, BURST_BYTES))

    def write(self, pages: bytes) -> None:
        """Append to the file. Raises OSError if the disk is nearly full."""
        self._require_space(len(pages), self._written_bytes)
        self._write_at(pages, self._written_bytes)
        self._written_bytes += len(pages)

    def complete(self, metas: bytes) -> None:
        """Write the meta pages, sync the file, and start the thread that watches the free disk
        space. Raises OSError if writing or syncing fails."""
        self._write_at(metas, 0)
        system.sync_data(self._file.fileno())  # raises if an earlier write didn't reach the disk
        threading.Thread(target=self._watch_space, name="snapshot-space", daemon=True).start()

    def _watch_space(self) -> None:
        while not self._closed.wait(CHECK_SECONDS):
            with self._lock:
                try:
                    if not self._file.closed:
                        self._make_room()
                except OSError as error:
                    self._failure = error.args
                    self._file.close()

    def _make_room(self) -> None:
        """If the disk is nearly full, free the part of the file that was already read. Raises
        OSError if that isn't enough."""
        try:
            self._require_space(0, self._written_bytes)
        except OSError:
            if not self._read_bytes:
                raise
            if not RealFileSystem().deallocate(self._file.fileno(), 0, self._read_bytes):
                raise
            self._require_space(0, self._written_bytes - self._read_bytes)

    def _write_at(self, data: bytes, offset: int) -> None:
        descriptor = self._file.fileno()
        written = 0
        while written < len(data):
            written += os.pwrite(descriptor, memoryview(data)[written:], offset + written)
        if offset // SYNC_BYTES != (offset + written) // SYNC_BYTES:
            system.sync_data(descriptor)

    def read(self, size: int) -> bytes:
        """Read the next `size` bytes. Raises OSError if the file was deleted to free space."""
        with self._lock:
            if self._read_bytes == self._written_bytes:
                return b""
            if self._failure:
                raise OSError(*self._failure)
            data = os.pread(self._file.fileno(), size, self._read_bytes)
            self._read_bytes += len(data)
            return data

    def close(self) -> None:
        self._closed.set()
        with self._lock:
            self._file.close()
