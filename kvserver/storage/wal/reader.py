"""Parses WAL segments, verifies their CRCs, and returns the raft entries and state in them.

The server and all tools read a WAL with `LogReader.read_files`, which changes and locks nothing
(spec/storage.md §2.4). It passes each segment's *image*, the whole content of the file, to a
`SegmentReader`, which splits it into records.

A bad record is one of two kinds (spec/storage.md §2.5):

- *Torn*: a crash left the record incomplete, at the end of the last segment. It can be cut off.
- *Corrupt*: any other damage. The WAL can't be used.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from struct import Struct

from google.protobuf.message import DecodeError
from google_crc32c import extend as extend_crc

from kvserver.limits import SECTOR_BYTES
from kvserver.platform.system import BAD_SECTOR
from kvserver.proto import raft_pb2, record_pb2
from kvserver.raft.types import Entry, HardState
from kvserver.storage.filesystem import FileSystem
from kvserver.storage.wal.end_file import WalEnd
from kvserver.storage.wal.errors import (
    SnapshotMismatch,
    SnapshotNotFound,
    WalCorrupt,
    WalDamaged,
    WalError,
    WalTorn,
)
from kvserver.storage.wal.payload import (
    SnapshotRecord,
    decode_hard_state,
    decode_snapshot_record,
    entry_value,
)
from kvserver.storage.wal.segment import list_segments, select_from
from kvserver.wire.wal_frame import FRAME_LENGTH_BYTES, RecordType, intact_frame_end, split_length

_LENGTH = Struct("<Q")
_decode_entry = raft_pb2.Entry.FromString
_decode_record = record_pb2.Record.FromString


class SegmentReader:
    """Iterates over the records of one segment. `offset` is the end of the last valid record, and
    `crc` the rolling CRC up to there."""

    def __init__(self, path: str, image: bytes, crc: int, *, is_last: bool) -> None:
        self.path = path
        self.offset = 0
        self.crc = crc
        self._image = image
        self._is_last = is_last

    def __iter__(self) -> Iterator[tuple[int, bytes]]:
        """Yield (type, data) for each record and check its CRC. Stops at the unwritten part. Raises
        `WalTorn` at a record that a crash left incomplete, and `WalCorrupt` at any other damage."""
        image = self._image
        size = len(self._image)
        while self.offset + FRAME_LENGTH_BYTES <= size:
            start = self.offset + FRAME_LENGTH_BYTES
            (length,) = _LENGTH.unpack_from(image, self.offset)
            if length == 0:
                break
            record_bytes, padding = split_length(length)
            end = start + record_bytes
            if end + padding > size:
                raise self._length_error(start)
            try:
                record = _decode_record(image[start:end])
            except DecodeError:
                raise self._damage_error("wal: unreadable record", start, end + padding) from None
            kind = record.type
            data = record.data
            if not self.offset and kind != RecordType.CRC:
                raise WalCorrupt("wal: a segment does not begin with its crc record", self.path, 0)
            if kind == RecordType.CRC:
                self._check_crc_record(record.crc)
            else:
                crc = extend_crc(self.crc, data)
                if crc != record.crc:
                    raise self._damage_error("walpb: crc mismatch", start, end + padding)
                self.crc = crc
            self.offset = end + padding
            yield kind, data
        if not self.offset:
            raise WalCorrupt("wal: a segment has no header records", self.path, 0)
        if 0 < size - self.offset < FRAME_LENGTH_BYTES:
            raise self._damage_error("wal: unexpected EOF", self.offset, size, cut_off=True)

    def _check_crc_record(self, crc: int) -> None:
        """Check that a segment's CRC record matches the last CRC of the previous segment. In the
        first segment that is read, the record sets the initial CRC instead."""
        if self.crc not in (0, crc):
            raise WalCorrupt("walpb: crc mismatch", self.path, self.offset)
        self.crc = crc

    def _length_error(self, start: int) -> WalError:
        """Return the error for a record whose length field points past the end of the file. Usually
        a crash cut the file short. But if the record is intact and more data follows it, the length
        field is corrupt. Truncating the file there, as etcd 3.7.1 does, would delete intact records
        that may have been acknowledged (spec/storage.md §2.5)."""
        reason = "wal: max entry size limit exceeded"
        end = intact_frame_end(self._image, start, self.crc)
        following = self._image[end : end + FRAME_LENGTH_BYTES] if end is not None else b""
        if following.strip(b"\0"):
            return WalCorrupt(reason, self.path, self.offset)
        return self._damage_error(reason, start, len(self._image), cut_off=True)

    def _damage_error(self, reason: str, start: int, end: int, cut_off: bool = False) -> WalError:
        if self._is_last and (cut_off or self._has_lost_sector(start, end)):
            return WalTorn(self.path, self.offset)
        return WalCorrupt(reason, self.path, self.offset)

    def _has_lost_sector(self, start: int, end: int) -> bool:
        """Whether the record at the offsets [start, end) has a disk sector that was never written
        because of a crash. Such a sector is recognised by its zero bytes."""
        while start < end:
            sector_end = (start // SECTOR_BYTES + 1) * SECTOR_BYTES
            if not self._image[start:sector_end].strip(b"\0"):
                return True
            start = sector_end
        return False


@dataclass(slots=True)
class WalContents:
    """The data that was read from a WAL, starting after a given raft snapshot."""

    metadata: bytes = b""
    hard_state: HardState = field(default_factory=HardState)
    entries: list[Entry] = field(default_factory=list)
    snapshots: list[SnapshotRecord] = field(default_factory=list)


class LogReader:
    """Reads the segments of one WAL in order, and collects their records into `WalContents`."""

    def __init__(self, at: tuple[int, int | None]) -> None:
        """`at` is the (index, term) of a snapshot; the reader collects the entries after it. If the
        term is None, any index is allowed, and the WAL needs no snapshot record for it."""
        self.contents = WalContents()
        self.crc = 0
        self.offset = 0
        self.last_index = 0
        self.image = b""
        """The content of the last segment that was read."""
        self.torn: WalTorn | None = None
        """The incomplete record at the end, left by a crash or being written by a member."""
        self._at_index, self._at_term = at
        self._has_found_snapshot = self._at_term is None
        self._has_metadata = False

    def read_files(self, fs: FileSystem, directory: str, synced: WalEnd | None) -> WalContents:
        """Read the WAL in `directory`. `synced` is a position that is known to have been durable.

        Raises `WalDamaged` if the WAL is corrupt or ends before `synced`; `contents` then has the
        records before the damage. Raises `OSError` if reading fails for another reason than
        damage."""
        all_segments, _ = list_segments(fs, directory)
        segments = select_from(all_segments, self._at_index, directory)
        for name in segments:
            path = os.path.join(directory, str(name))
            self.read_file(fs, path, is_last=name is segments[-1])
        if synced and (name.sequence, self.offset) < (synced.sequence, synced.offset):
            reason = f"wal: synced records are missing after position {self.offset} of {path!r}"
            raise WalDamaged(reason)
        contents = self.finish()
        # The log is long enough, but it must also have reached the term of the last sync.
        if synced and synced.offset and contents.hard_state.term < synced.term:
            raise WalDamaged(f"wal: {directory!r} holds an old copy of the log")
        return contents

    def read_file(self, fs: FileSystem, path: str, *, is_last: bool) -> None:
        """Read one segment, and set `torn` if it ends with an incomplete record. Raises
        `WalDamaged` if it is corrupt or has a bad sector, and `OSError` for other read errors."""
        try:
            self.read(path, fs.read_file(path), is_last=is_last)
        except OSError as error:
            if error.errno not in BAD_SECTOR:
                raise
            reason = f"wal: cannot read {path!r}: {error.strerror}"
            raise WalDamaged(reason) from error
        except WalTorn as torn:
            if not torn.offset:
                raise WalCorrupt("wal: a segment has no header records", path, 0) from None
            self.torn = torn.with_traceback(None)

    def read(self, path: str, image: bytes, *, is_last: bool) -> None:
        """Collect the records in `image`, a segment's content. Raises `WalTorn` if a crash left the
        last record incomplete, and `WalDamaged` for any other damage."""
        self.image = image
        segment = SegmentReader(path, image, self.crc, is_last=is_last)
        try:
            for kind, data in segment:
                if kind == RecordType.ENTRY:
                    self._add_entry(data, segment)
                else:
                    self._add_other_record(kind, data, segment)
        finally:
            self.crc = segment.crc
            self.offset = segment.offset

    def finish(self) -> WalContents:
        """Return the contents. Raises `SnapshotNotFound` if the snapshot's record wasn't read."""
        if not self._has_found_snapshot:
            raise SnapshotNotFound(
                f"wal: snapshot not found: no record of index {self._at_index} term {self._at_term}"
            )
        return self.contents

    def _add_entry(self, data: bytes, segment: SegmentReader) -> None:
        try:
            message = _decode_entry(data)
            index = message.Index
            self.last_index = index
            position = index - self._at_index - 1
            if position < 0:
                # The entry is covered by the snapshot, like most entries after a restart. Not
                # creating an `Entry` halves the time to read it.
                #
                # Unlike in etcd, such an entry still replaces all entries with a higher index.
                # Otherwise a restart could bring back the uncommitted entries of an old leader. The
                # member would then vote with their old term, and acknowledged writes could be lost
                # (spec/storage.md §2.4).
                self.contents.entries.clear()
                return
            entry = entry_value(message, data)
        except (DecodeError, ValueError) as error:
            raise WalCorrupt(f"wal: bad entry ({error})", segment.path, segment.offset) from None
        # The CRC doesn't cover a record's type. So damage can make another record look like an
        # entry, or an entry like a hard state. Checking the terms detects this.
        if not entry.term:
            raise WalCorrupt(f"wal: entry {index} has no term", segment.path, segment.offset)
        entries = self.contents.entries
        if position == len(entries):
            entries.append(entry)
        elif position > len(entries):
            last = self._at_index + len(entries)
            reason = f"wal: slice bounds out of range: entry {index} follows {last}"
            raise WalCorrupt(reason, segment.path, segment.offset)
        else:
            # A new leader's entry replaces the old entry at its index, and all later entries.
            del entries[position:]
            entries.append(entry)
        if position and entries[position - 1].term > entry.term:
            reason = f"wal: the term goes back to {entry.term} at entry {index}"
            raise WalCorrupt(reason, segment.path, segment.offset)

    def _add_other_record(self, kind: int, data: bytes, segment: SegmentReader) -> None:
        contents = self.contents
        try:
            if kind == RecordType.STATE:
                state = decode_hard_state(data)
                if state.term < contents.hard_state.term:  # may be an entry with a damaged type
                    reason = f"wal: the term goes back to {state.term}"
                    raise WalCorrupt(reason, segment.path, segment.offset)
                contents.hard_state = state
            elif kind == RecordType.SNAPSHOT:
                self._add_snapshot_record(decode_snapshot_record(data))
            elif kind == RecordType.METADATA:
                if self._has_metadata and data != contents.metadata:
                    reason = "wal: conflicting metadata found"
                    raise WalCorrupt(reason, segment.path, segment.offset)
                contents.metadata = data
                self._has_metadata = True
            elif kind != RecordType.CRC:
                reason = f"wal: unexpected record type {kind}"
                raise WalCorrupt(reason, segment.path, segment.offset)
        except DecodeError:
            reason = f"wal: unreadable record of type {kind}"
            raise WalCorrupt(reason, segment.path, segment.offset) from None

    def _add_snapshot_record(self, record: SnapshotRecord) -> None:
        if record.index == self._at_index and self._at_term is not None:
            if record.term != self._at_term:
                raise SnapshotMismatch(
                    f"wal: snapshot mismatch: index {record.index} has term {record.term} in the "
                    f"log and {self._at_term} in the snapshot"
                )
            self._has_found_snapshot = True
            entries = self.contents.entries
            if entries and entries[0].term < record.term:
                # A new leader's snapshot has replaced these entries. `_add_entry` explains why they
                # must not come back.
                entries.clear()
        self.last_index = max(self.last_index, record.index)
        self.contents.snapshots.append(record)
