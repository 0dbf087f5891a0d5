"""Encodes WAL records on the event loop, and decides their file offsets and when to start a new
segment.

The encoder never touches a file. Each call returns an `AppendBatch`: bytes and their offset in the
current segment (WAL file). The WAL thread must write the batches in the order of the calls. A batch
can be encoded while earlier ones still wait for the disk."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

from kvserver.raft.types import ConfState, Entry, HardState
from kvserver.storage.wal.payload import SnapshotRecord, encode_snapshot_record
from kvserver.storage.wal.segment import SegmentName
from kvserver.wire.raftpb import encode_hard_state
from kvserver.wire.wal_frame import RecordType, encode_entries, encode_record

_NO_STATE: Final = HardState()


@dataclass(frozen=True, slots=True)
class Cut:
    """The switch to a new WAL segment: the new file's name and its first records."""

    name: SegmentName
    head: bytes


class AppendBatch(NamedTuple):
    """Bytes to write at an offset of the current WAL segment. The batch can also say that a new
    segment starts afterwards (`Cut`)."""

    data: bytes
    offset: int
    must_sync: bool
    cut: Cut | None = None
    is_snapshot: bool = False
    hard_state: HardState = _NO_STATE
    """The WAL's latest hard state after this batch."""


def join_batches(batches: Sequence[AppendBatch]) -> AppendBatch:
    """Return one batch with the records of `batches`, which must follow one another in the same
    segment. Only the last batch may have a `Cut`."""
    last = batches[-1]
    if len(batches) == 1:
        return last
    for before, after in pairwise(batches):
        assert before.cut is None, "a joined write would span two WAL segments"
        assert after.offset == before.offset + len(before.data), "WAL batches are out of order"
    return AppendBatch(
        data=b"".join([batch.data for batch in batches]),
        offset=batches[0].offset,
        must_sync=any(batch.must_sync for batch in batches),
        cut=last.cut,
        hard_state=last.hard_state,
    )


class Position(NamedTuple):
    """The state at the end of an existing WAL, which an encoder needs to append to it."""

    sequence: int
    offset: int
    crc: int
    last_index: int
    metadata: bytes
    hard_state: HardState


class WalEncoder:
    """Turns entries, hard states and snapshot records into batches. Used only on the event loop."""

    def __init__(self, position: Position, segment_bytes: int) -> None:
        self._sequence = position.sequence
        self._offset = position.offset
        self._crc = position.crc
        self._last_index = position.last_index
        self._metadata = position.metadata
        self._hard_state = position.hard_state
        self._segment_bytes = segment_bytes

    def encode(
        self, hard_state: HardState | None, entries: Sequence[Entry], must_sync: bool
    ) -> AppendBatch:
        """Encode the entries, followed by the hard state, as one batch (spec/storage.md §2.3)."""
        out: list[bytes] = []
        if entries:
            self._crc = encode_entries(entries, self._crc, out)
            self._last_index = entries[-1].index
        if hard_state is not None and hard_state != _NO_STATE:
            self._hard_state = hard_state
            frame, self._crc = encode_record(
                RecordType.STATE, encode_hard_state(*hard_state), self._crc
            )
            out.append(frame)
        data = b"".join(out)
        offset = self._offset
        self._offset = offset + len(data)
        if self._offset < self._segment_bytes:
            return AppendBatch(data, offset, must_sync, None, False, self._hard_state)
        return AppendBatch(
            data, offset, must_sync=True, cut=self._cut(), hard_state=self._hard_state
        )

    def encode_snapshot(self, index: int, term: int, conf_state: ConfState | None) -> AppendBatch:
        """Encode the WAL record for a raft snapshot whose file is already on disk. The returned
        batch requires a sync, and never starts a new segment."""
        record = encode_snapshot_record(SnapshotRecord(index, term, conf_state))
        frame, self._crc = encode_record(RecordType.SNAPSHOT, record, self._crc)
        self._last_index = max(self._last_index, index)
        batch = AppendBatch(
            frame, self._offset, must_sync=True, is_snapshot=True, hard_state=self._hard_state
        )
        self._offset += len(frame)
        return batch

    @property
    def last_index(self) -> int:
        """Return the index of the last encoded raft entry, or of a later snapshot."""
        return self._last_index

    @property
    def end(self) -> tuple[int, int, HardState]:
        """The next batch's segment number and offset, and the latest hard state."""
        return self._sequence, self._offset, self._hard_state

    def _cut(self) -> Cut:
        self._sequence += 1
        head, self._crc = segment_head(self._crc, self._metadata)
        if self._hard_state != _NO_STATE:
            frame, self._crc = encode_record(
                RecordType.STATE, encode_hard_state(*self._hard_state), self._crc
            )
            head += frame
        self._offset = len(head)
        return Cut(SegmentName(self._sequence, self._last_index + 1), head)


def segment_head(crc: int, metadata: bytes) -> tuple[bytes, int]:
    """Encode a segment's first two records (CRC, metadata). Return them and the new CRC."""
    first, crc = encode_record(RecordType.CRC, b"", crc)
    second, crc = encode_record(RecordType.METADATA, metadata, crc)
    return first + second, crc
