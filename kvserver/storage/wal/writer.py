"""Writes batches to WAL segments, in the WAL thread. No other code appends to segments.

A *batch* is a group of encoded records with their file offset (encoder.py). These rules hold:

- Batches are written in the order they were encoded, each at its own offset.
- When `write` returns from a batch with `must_sync`, that batch *and everything before it* is
  durable. The system call that writes and syncs covers only the bytes that it is given. A power
  failure could therefore leave a hole where an earlier, unsynced batch was, and the log would end
  at that hole. So unsynced bytes are written again, in front of the next batch that syncs.
- The *end file* stores how far the WAL is synced (end_file.py). It is written after the sync.
  Otherwise, a crash between the two steps would make an intact WAL look truncated.
- After an error, nothing more is written. The kernel may drop the data of a failed sync, so a retry
  could succeed although the data is lost. Only a failed preallocation of the next segment is tried
  again, when that segment is needed.
"""

from __future__ import annotations

import contextlib
import os

from kvserver.limits import WAL_UNSYNCED_BYTES_MAX
from kvserver.observability.logs import Logger
from kvserver.platform import failpoints
from kvserver.raft.types import HardState
from kvserver.storage.filesystem import FileSystem
from kvserver.storage.wal.encoder import AppendBatch, Cut
from kvserver.storage.wal.end_file import EndFile
from kvserver.storage.wal.errors import WalWriteFailed
from kvserver.storage.wal.segment import NEXT_NAMES, SegmentName, create_segment, releasable


class SegmentWriter:
    """Holds the open, locked segments and the preallocated next one. Used only by the WAL
    thread."""

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        locked: list[tuple[SegmentName, int]],
        segment_bytes: int,
        log: Logger,
    ) -> None:
        """`locked` has the name and file handle of each open, locked WAL segment, oldest first. New
        records go into the last segment."""
        self._fs = fs
        self._directory = directory
        self._segments = locked
        _, last_handle = locked[-1]
        self._handle = last_handle
        self._segment_bytes = segment_bytes
        self._log = log
        self._unsynced = b""
        self._has_failed = False
        self._next: tuple[str, int] | None = None
        self._next_name_index = 0
        self._end_file: EndFile | None = None

    def record_end_in(self, end_file: EndFile, end: tuple[int, int, HardState]) -> None:
        """Record the WAL's current `end` in `end_file`, and update that file after every sync.

        `end` is (the last segment's sequence number, the offset in that segment, raft's hard
        state). Raises `OSError` if the disk fails."""
        # Sync first, because a killed process may have left records that aren't on disk yet.
        self._fs.sync(self._handle)
        end_file.record(*end)
        self._end_file = end_file

    def write(self, batch: AppendBatch) -> None:
        """Write one batch and sync it if required. Start the next segment if the batch has a
        `Cut`. Raises `WalWriteFailed` if this write or an earlier one has failed."""
        if self._has_failed:
            raise WalWriteFailed("wal: cannot write, because an earlier write or sync failed")
        try:
            data = batch.data
            if batch.must_sync:
                offset = batch.offset
                if self._unsynced:
                    offset -= len(self._unsynced)
                    data = self._unsynced + data
                    self._unsynced = b""
                if data:
                    failpoints.hit("walBeforeSync")
                    self._fs.write(self._handle, data, offset, sync=True)
                    failpoints.hit("walAfterSync")
            elif data:
                self._write_unsynced(data, batch.offset)
            if batch.cut is not None:
                self._begin_segment(batch.cut, batch.offset + len(batch.data))
            if batch.must_sync and self._end_file is not None:
                end = batch.offset + len(batch.data) if batch.cut is None else len(batch.cut.head)
                segment, _ = self._segments[-1]
                self._end_file.record(segment.sequence, end, batch.hard_state)
        except OSError as error:
            self._has_failed = True
            raise WalWriteFailed(
                f"wal: writing to {self._directory!r} failed: {error}. All acknowledged writes "
                "are on disk. Check the disk and its free space, then start again."
            ) from error
        if not batch.is_snapshot:
            failpoints.hit("raftAfterSave")

    def _write_unsynced(self, data: bytes, offset: int) -> None:
        self._fs.write(self._handle, data, offset, sync=False)
        self._unsynced += data
        if len(self._unsynced) > WAL_UNSYNCED_BYTES_MAX:
            self._fs.sync(self._handle)
            self._unsynced = b""

    def _begin_segment(self, cut: Cut, used_bytes: int) -> None:
        """Truncate the current segment to `used_bytes`, and continue in the preallocated file.

        The new segment gets its final name only after its first records are synced, so a crash
        never leaves a segment without them."""
        fs = self._fs
        fs.truncate(self._handle, used_bytes)
        fs.sync(self._handle)
        path, handle = self._next or self._create_next()
        self._next = None
        fs.write(handle, cut.head, 0, sync=False)
        fs.sync(handle)
        fs.rename(path, os.path.join(self._directory, str(cut.name)))
        fs.sync_dir(self._directory)
        self._segments.append((cut.name, handle))
        self._handle = handle
        self.prepare_next()

    def prepare_next(self) -> None:
        """Preallocate the next WAL segment, so that switching to it is fast. A full disk isn't an
        error yet, because the segment is only needed later."""
        try:
            self._next = self._create_next()
        except OSError as error:
            self._log.warn(
                "failed to preallocate space for the next WAL segment; trying again when it is "
                "needed",
                size=self._segment_bytes,
                error=str(error),
            )

    def _create_next(self) -> tuple[str, int]:
        path = os.path.join(self._directory, NEXT_NAMES[self._next_name_index])
        with contextlib.suppress(FileNotFoundError):
            self._fs.unlink(path)
        handle = create_segment(self._fs, path, self._segment_bytes)
        self._next_name_index ^= 1
        return path, handle

    def release_to(self, index: int) -> int:
        """Close the segments that contain only raft entries before `index`, so that they can be
        deleted (spec/storage.md §2.2). Return how many were closed."""
        count = releasable([name for name, _ in self._segments], index)
        for _, handle in self._segments[:count]:
            self._fs.close(handle)
        del self._segments[:count]
        return count

    def close(self) -> None:
        """Sync and close all files. Call once."""
        try:
            if self._unsynced and not self._has_failed:
                self._fs.sync(self._handle)
        finally:
            for _, handle in self._segments:
                self._fs.close(handle)
            self._segments.clear()
            if self._end_file is not None:
                with contextlib.suppress(OSError):  # the file may safely be behind the WAL
                    self._end_file.close()
            if self._next is not None:
                path, handle = self._next
                self._next = None
                self._fs.close(handle)
                with contextlib.suppress(OSError):
                    self._fs.unlink(path)
