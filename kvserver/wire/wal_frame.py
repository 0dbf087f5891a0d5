"""Encodes the records of the write-ahead log (WAL), and the frames that contain them
(spec/storage.md §2.1).

    frame  = length (8 bytes, little endian) · record · 0-7 zero bytes up to a multiple of 8
    length = size of the record in the low 56 bits; the top byte is 0 without padding, and
             otherwise 0x80 plus the number of padding bytes
    record = protobuf {1: type, 2: crc, 3: data}; data is omitted if it is empty

`crc` is a *running CRC*: it continues the previous record's CRC with this record's data.

Records are encoded by hand: the protobuf classes take about 5 µs for a record of 300 bytes.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable
from enum import IntEnum
from typing import Final

from google_crc32c import extend as extend_crc

from kvserver.wire.raftpb import EntryFields
from kvserver.wire.varint import length_delimited, read_varint, varint


class RecordType(IntEnum):
    METADATA = 1
    ENTRY = 2
    STATE = 3
    CRC = 4
    SNAPSHOT = 5


FRAME_LENGTH_BYTES: Final = 8
PADDED_FLAG: Final = 0x80
RECORD_BYTES_MASK: Final = (1 << 56) - 1

_LENGTH: Final = struct.Struct("<Q")
_VARINT: Final = rb"[\x80-\xff]{0,9}[\x00-\x7f]"
_RECORD_HEAD: Final = re.compile(
    rb"\x08%b\x10(?P<crc>%b)\x1a(?P<length>%b)" % (_VARINT, _VARINT, _VARINT)
)
"""Matches the start of a record: its type, its CRC and the length of its data."""
_PADDING: Final = tuple(bytes(count) for count in range(8))


def frame_length(record_bytes: int) -> bytes:
    """Encode the 8-byte length field that precedes a WAL record of `record_bytes` bytes."""
    padding = -record_bytes & 7
    if padding:
        record_bytes |= (PADDED_FLAG | padding) << 56
    return _LENGTH.pack(record_bytes)


def split_length(value: int) -> tuple[int, int]:
    """Split the length field of a WAL frame into (record bytes, padding bytes)."""
    padding = (value >> 56) & 0x7 if value >> 63 else 0
    return value & RECORD_BYTES_MASK, padding


def encode_record(kind: RecordType, data: bytes, crc: int) -> tuple[bytes, int]:
    """Return the WAL frame of one record and the updated running CRC. `crc` is the previous CRC."""
    crc = extend_crc(crc, data)
    record = b"\x08%b\x10%b" % (varint(kind), varint(crc))
    if data:
        record += length_delimited(b"\x1a", data)
    return frame_length(len(record)) + record + _PADDING[-len(record) & 7], crc


def encode_entries(entries: Iterable[EntryFields], crc: int, out: list[bytes]) -> int:
    """Encode raft `entries` as WAL frames, append the frames to `out`, and return the updated
    running CRC. Numeric fields are written even if they are zero, as in etcd up to 3.6."""
    # The protobuf tags of an entry are \x08 (type), \x10 (term), \x18 (index) and \x22 (data).
    # `prefix` is the entry up to the tag of its index. `start` is the entry up to its data, and
    # `head` is the record up to the same place.
    prefix = b""
    last_term = last_kind = -1
    for index, term, kind, data in entries:
        if term != last_term or kind != last_kind:
            last_term = term
            last_kind = kind
            prefix = b"\x08%b\x10%b\x18" % (varint(kind), varint(term))
        if data:
            start = b"%b%b\x22%b" % (prefix, varint(index), varint(len(data)))
        else:
            start = prefix + varint(index)
        crc = extend_crc(extend_crc(crc, start), data)
        entry_bytes = len(start) + len(data)
        head = b"\x08\x02\x10%b\x1a%b%b" % (varint(crc), varint(entry_bytes), start)
        size = len(head) + len(data)
        out += (frame_length(size), head, data, _PADDING[-size & 7])
    return crc


def intact_frame_end(image: bytes, start: int, crc: int) -> int | None:
    """Return the end offset of the WAL frame whose record begins at `image[start]`, without using
    the frame's length field. Return None if the record is incomplete, or if its checksum doesn't
    follow from the previous checksum `crc`."""
    head = _RECORD_HEAD.match(image, start)
    if head is None:
        return None
    stored_crc, _ = read_varint(head["crc"], 0)
    data_bytes, _ = read_varint(head["length"], 0)
    end = head.end() + data_bytes
    if end > len(image) or extend_crc(crc, image[head.end() : end]) != stored_crc:
        return None
    padding = -(end - start) & 7
    return end + padding
