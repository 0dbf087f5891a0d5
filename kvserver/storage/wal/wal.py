"""The public interface of the write-ahead log. A member creates or opens the WAL, reads it once,
and then appends to it.

Appending has two steps: the event loop encodes records into a *batch* of bytes, and the WAL thread
writes that batch. Each method belongs to one thread:

- before the WAL thread starts: `create`, `open` and `read_all`;
- the event loop: `encode` and `encode_snapshot`;
- the WAL thread: `write`, `write_joined`, `release_to` and `close`.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from kvserver.limits import WAL_SEGMENT_BYTES
from kvserver.observability.logs import NULL_LOGGER, Logger
from kvserver.raft.types import ConfState, Entry, HardState
from kvserver.storage.filesystem import FileSystem
from kvserver.storage.wal.encoder import (
    AppendBatch,
    Position,
    WalEncoder,
    join_batches,
    segment_head,
)
from kvserver.storage.wal.end_file import EndFile, WalEnd
from kvserver.storage.wal.errors import WalError, WalExists, WalLocked
from kvserver.storage.wal.payload import SnapshotRecord, encode_snapshot_record
from kvserver.storage.wal.reader import LogReader, WalContents
from kvserver.storage.wal.segment import (
    NEXT_NAMES,
    SegmentName,
    clear_tail,
    create_segment,
    has_segments,
    list_segments,
    purge_segments,
    repair_tail,
    select_from,
)
from kvserver.storage.wal.writer import SegmentWriter
from kvserver.wire.wal_frame import RecordType, encode_record


class Wal:
    """An open write-ahead log. Use `Wal.create` or `Wal.open` to get one."""

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        locked: list[tuple[SegmentName, int]],
        segment_bytes: int,
        log: Logger,
        at: tuple[int, int],
    ) -> None:
        self._fs = fs
        self._directory = directory
        self._segments = locked
        self._segment_bytes = segment_bytes
        self._log = log
        self._at = at
        self._encoder: WalEncoder | None = None
        self._writer = SegmentWriter(fs, directory, locked, segment_bytes, log)

    # -- opening

    @classmethod
    def create(
        cls,
        fs: FileSystem,
        directory: str,
        metadata: bytes,
        *,
        segment_bytes: int = WAL_SEGMENT_BYTES,
        log: Logger = NULL_LOGGER,
        allows_other_files: bool = False,
    ) -> Wal:
        """Create a WAL in `directory`. The first segment is written under a temporary name and then
        renamed (spec/storage.md §1). The directory isn't renamed, because it may be a mount
        point.

        Raises `WalExists` if the directory has a WAL, or has unknown files and `allows_other_files`
        is false. Raises `OSError` if writing fails."""
        if has_segments(fs, directory):
            raise WalExists(f"wal: {directory!r} already holds a log")
        _make_empty_directory(fs, directory, allows_other_files)
        name = SegmentName(0, 0)
        temporary_path = os.path.join(directory, NEXT_NAMES[0])
        handle = create_segment(fs, temporary_path, segment_bytes)
        head, crc = segment_head(0, metadata)
        frame, crc = encode_record(
            RecordType.SNAPSHOT, encode_snapshot_record(SnapshotRecord(0, 0)), crc
        )
        fs.write(handle, head + frame, 0, sync=False)
        fs.sync(handle)
        fs.rename(temporary_path, os.path.join(directory, str(name)))
        fs.sync_dir(directory)
        fs.sync_dir(os.path.dirname(os.path.abspath(directory)))
        wal = cls(fs, directory, [(name, handle)], segment_bytes, log, (0, 0))
        wal._start(Position(0, len(head + frame), crc, 0, metadata, HardState()))
        return wal

    @classmethod
    def open(
        cls,
        fs: FileSystem,
        directory: str,
        at: tuple[int, int] = (0, 0),
        *,
        segment_bytes: int = WAL_SEGMENT_BYTES,
        log: Logger = NULL_LOGGER,
    ) -> Wal:
        """Open and lock the segments that hold the entries after the snapshot `at` (index,
        term). `read_all` or `resume` must follow before anything is appended. Raises
        `WalFileNotFound` if a segment is missing, and `WalLocked` if another process uses the
        WAL."""
        snapshot_index, _term = at
        segments, unknown_names = list_segments(fs, directory)
        for name in unknown_names:
            log.warn("ignored file in WAL directory", path=os.path.join(directory, name))
        locked: list[tuple[SegmentName, int]] = []
        try:
            for segment in select_from(segments, snapshot_index, directory):
                handle = fs.open(os.path.join(directory, str(segment)))
                locked.append((segment, handle))
                if not fs.lock(handle):
                    raise WalLocked(directory)
        except BaseException:
            for _, handle in locked:
                fs.close(handle)
            raise
        return cls(fs, directory, locked, segment_bytes, log, at)

    def read_all(self, synced: WalEnd | None = None) -> WalContents:
        """Read the WAL from the snapshot that was passed to `open`. An incomplete last record is
        cut off, unless it is before `synced`, a position that is known to have been durable.

        Raises `WalError` if the WAL is corrupt, has no record of the snapshot, or lacks entries."""
        reader = LogReader(self._at)
        reader.read_files(self._fs, self._directory, synced)
        self.resume(reader)
        return reader.contents

    def resume(self, reader: LogReader) -> None:
        """Repair the end of the WAL, and prepare to append to it. `reader` must have read the WAL
        from the snapshot that was passed to `open`. Raises `OSError` if writing fails."""
        snapshot_index, _term = self._at
        name, handle = self._segments[-1]
        contents = reader.contents
        image = reader.image
        torn = reader.torn
        if torn is not None:
            self._log.warn("repairing WAL", path=torn.path, position=torn.offset, error=str(torn))
            repair_tail(self._fs, torn.path, handle, torn.offset)
            self._log.info("repaired WAL", path=torn.path, copy=torn.path + ".broken")
            image = image[: torn.offset]
        clear_tail(self._fs, handle, image, reader.offset, self._segment_bytes)
        for stale in NEXT_NAMES:
            path = os.path.join(self._directory, stale)
            if self._fs.exists(path):
                self._fs.unlink(path)
        self._start(
            Position(
                name.sequence,
                reader.offset,
                reader.crc,
                max(reader.last_index, snapshot_index),
                contents.metadata,
                contents.hard_state,
            )
        )

    def record_end_in(self, end_file: EndFile) -> None:
        """From now on, store the WAL's end position in `end_file` after each sync. Call this before
        the WAL thread starts."""
        self._writer.record_end_in(end_file, self._ready_encoder().end)

    def _start(self, position: Position) -> None:
        self._encoder = WalEncoder(position, self._segment_bytes)
        self._writer.prepare_next()

    # -- appending: the loop

    def encode(
        self, hard_state: HardState | None, entries: Sequence[Entry], must_sync: bool
    ) -> AppendBatch:
        """Encode the hard state and the entries of one Ready. Event loop only; batches must be
        written in the order of these calls."""
        encoder = self._encoder or self._ready_encoder()
        return encoder.encode(hard_state, entries, must_sync)

    def encode_snapshot(self, index: int, term: int, conf_state: ConfState | None) -> AppendBatch:
        """Encode the record of a snapshot whose file is already durable. Event loop only."""
        return self._ready_encoder().encode_snapshot(index, term, conf_state)

    @property
    def last_index(self) -> int:
        """Return the index of the last encoded raft entry, or of a later snapshot. Event loop
        only."""
        return self._ready_encoder().last_index

    def _ready_encoder(self) -> WalEncoder:
        if self._encoder is None:
            raise WalError("wal: the log must be read before records are appended")
        return self._encoder

    # -- appending: the WAL thread

    def write(self, batch: AppendBatch) -> None:
        """Write one batch, and sync it if `must_sync` is set. Raises `WalWriteFailed` on a disk
        error; all later writes then fail too."""
        self._writer.write(batch)

    def write_joined(self, batches: Sequence[AppendBatch]) -> None:
        """Like `write`, but write consecutive batches of one segment with a single sync."""
        self._writer.write(join_batches(batches))

    def save(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Encode, write and sync a hard state and entries in this thread. For tools and tests."""
        self.write(self.encode(hard_state, entries, True))

    def save_snapshot(self, index: int, term: int, conf_state: ConfState | None) -> None:
        """Encode and write a snapshot record in the calling thread."""
        self.write(self.encode_snapshot(index, term, conf_state))

    def release_to(self, index: int) -> int:
        """Unlock the segments that contain only raft entries before `index`, so that they can be
        deleted. Return how many were unlocked."""
        return self._writer.release_to(index)

    def purge(self, keep: int) -> list[str]:
        """Delete old unlocked segments, keeping the `keep` newest (0: all). Return their paths."""
        return purge_segments(self._fs, self._directory, keep)

    def close(self) -> None:
        self._writer.close()


def _make_empty_directory(fs: FileSystem, directory: str, allows_other_files: bool) -> None:
    if not fs.exists(directory):
        fs.make_dir(directory)
    if not allows_other_files:
        _, names = list_segments(fs, directory)
        if names:
            raise WalExists(
                f"wal: {directory!r} must be empty for a new log, but contains {names[0]!r}"
            )
    for name in set(NEXT_NAMES) & set(fs.listdir(directory)):
        fs.unlink(os.path.join(directory, name))
