"""Stores the WAL's end position in a separate file, to detect the loss of synced records.

If a disk loses the last synced records, the WAL looks as if a crash had happened before they were
written. The member would start without entries that it has acknowledged, and could help to elect a
leader that lacks committed writes. It could also forget its vote, and vote twice in one term. With
this file, the member detects the loss, and treats its WAL as damaged.

`member/keydeck.wal-end` holds four 8-byte numbers (`WalEnd`) and their CRC-32C, little-endian. That
is less than a sector, so a write replaces it completely or not at all.

The file is written after each sync of the WAL and before raft learns of that sync. It therefore
never claims more than the WAL has. The file itself is synced only when the term, the vote or the
segment changes. So after a power failure, its term and segment are exact, but its offset may be too
low."""

from __future__ import annotations

import os
from struct import Struct
from typing import NamedTuple

from google_crc32c import extend as extend_crc

from kvserver.raft.types import HardState
from kvserver.storage.filesystem import FileSystem, read_or_empty, replace_file

END_NAME = "keydeck.wal-end"
_NUMBERS = Struct("<4Q")


class WalEnd(NamedTuple):
    """A position up to which the WAL is durable, and the member's raft term there. `sequence` is
    the number of a segment, and `offset` counts bytes in that segment."""

    sequence: int
    offset: int
    term: int
    lost_term: int
    """The term in which this member last discarded its log, or 0. It is also in `MemberRecord`,
    because it must survive the loss of any one file."""

    def encode(self) -> bytes:
        data = _NUMBERS.pack(*self)
        return data + int(extend_crc(0, data)).to_bytes(4, "little")


def read_end(fs: FileSystem, directory: str) -> WalEnd | None:
    """Return the WAL's end position from `keydeck.wal-end` in `directory`, or None if that file is
    missing or damaged."""
    path = os.path.join(directory, END_NAME)
    content = read_or_empty(fs, path)
    if len(content) < _NUMBERS.size:
        return None
    end = WalEnd(*_NUMBERS.unpack_from(content))
    return end if end.encode() == content else None


def write_end(fs: FileSystem, directory: str, end: WalEnd) -> None:
    """Create or replace `keydeck.wal-end` in `directory`, atomically and durably."""
    replace_file(fs, os.path.join(directory, END_NAME), end.encode())


class EndFile:
    """Keeps `keydeck.wal-end` up to date while a member runs. Used only by the WAL thread."""

    def __init__(self, fs: FileSystem, directory: str, lost_term: int) -> None:
        self._fs = fs
        self._directory = directory
        self._lost_term = lost_term
        self._handle: int | None = None
        self._synced: tuple[int, int, int] | None = None
        """The segment number, term and vote at the last sync of the file."""

    def record(self, sequence: int, offset: int, hard_state: HardState) -> None:
        """Record that the WAL is durable up to `offset` of the segment `sequence`."""
        end = WalEnd(sequence, offset, hard_state.term, self._lost_term)
        synced = sequence, hard_state.term, hard_state.vote
        if self._handle is None:
            # Reuse an intact file, so that the member can start on a full disk.
            if read_end(self._fs, self._directory) is None:
                write_end(self._fs, self._directory, end)
            self._handle = self._fs.open(os.path.join(self._directory, END_NAME))
        self._fs.write(self._handle, end.encode(), 0, sync=synced != self._synced)
        self._synced = synced

    def close(self) -> None:
        if self._handle is not None:
            handle = self._handle
            self._handle = None
            try:
                self._fs.sync(handle)
            finally:
                self._fs.close(handle)
