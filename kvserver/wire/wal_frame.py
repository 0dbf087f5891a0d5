"""Frames and records: the bytes of one item of the log (spec/storage.md §2.1).

    frame  = length (8 bytes, little endian) · record · 0-7 zero bytes up to a multiple of 8
    length = size of the record in the low 56 bits; top byte 0x80 | padding when there is padding
    record = protobuf {1: type, 2: crc, 3: data}; type and crc always written, data only if there

Encoding of entries is the hottest code of a write: hand-written it takes 0.8 us for
a record of 300 bytes, CRC included, where the protobuf classes take 5.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from enum import IntEnum
from functools import lru_cache
from typing import Final

from google_crc32c import extend as extend_crc

from kvserver.wire.varint import low_bits, spread, varint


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
_PADDING: Final = tuple(bytes(count) for count in range(8))


def frame_length(record_bytes: int) -> bytes:
    """The length field in front of a record of that size."""
    padding = -record_bytes & 7
    if padding:
        record_bytes |= (PADDED_FLAG | padding) << 56
    return _LENGTH.pack(record_bytes)


def split_length(value: int) -> tuple[int, int]:
    """(record bytes, padding bytes) of a length field read as unsigned."""
    padding = (value >> 56) & 0x7 if value >> 63 else 0
    return value & RECORD_BYTES_MASK, padding


_CRC_MARKS: Final = 0x1A_00_80_80_80_80
"""The bits that continue a varint for five bytes, then the tag of the record's data."""
_ENTRY_TAGS: Final = b"\x08\x02\x10"
_SHORT_FRAMES: Final = [frame_length(size) + _ENTRY_TAGS for size in range(4096)]
_SHORT_LENGTHS: Final = [frame_length(size) for size in range(256)]


def _crc_field(crc: int) -> bytes:
    """A checksum from 2^28 on as a varint, and the tag of the record's data."""
    return (spread(crc) | (crc & 0xF000_0000) << 4 | _CRC_MARKS).to_bytes(6, "little")


def encode_record(kind: RecordType, data: bytes, crc: int) -> tuple[bytes, int]:
    """The frame of one record and the chain's value after it; `crc` is the value before."""
    crc = extend_crc(crc, data)
    size = len(data)
    top = crc >> 28
    if top and 0 < size < 128:  # Hot: the hard state beside the entries of one append.
        record = b"\x08%c\x10%b%c%b" % (kind, _crc_field(crc), size, data)
        size = len(record)
        return _SHORT_LENGTHS[size] + record + _PADDING[-size & 7], crc
    record = b"\x08%c\x10%b" % (kind, varint(crc))
    if data:
        record += b"\x1a%b%b" % (varint(size), data)
    return frame_length(len(record)) + record + _PADDING[-len(record) & 7], crc


@lru_cache(64)
def _entry_prefix(kind: int, term: int) -> bytes:
    """Type and term, and the tag of the index."""
    return b"\x08%c\x10%b\x18" % (kind, varint(term))


@lru_cache(8)
def _index_end(high: int) -> bytes:
    """The upper part of an index and the tag of the data."""
    return varint(high) + b'"'


def encode_entries(
    entries: Iterable[tuple[int, int, int, bytes]], crc: int, out: list[bytes]
) -> int:
    """Append the frames of `entries` to `out`; returns the chain's value after them.

    Hot: one pass over tuples, no call but extend_crc and join in the common case.
    """
    prefix = middle = b""
    last_term = last_kind = last_high = -1
    for index, term, kind, data in entries:
        if term != last_term or kind != last_kind:
            last_term, last_kind = term, kind
            prefix = _entry_prefix(kind, term)
        size = len(data)
        high = index >> 14
        if high and size:
            if high != last_high:
                last_high = high
                middle = _index_end(high)
            length = varint(size)
            payload = b"".join((prefix, low_bits(index), middle, length, data))
        else:
            payload = prefix + varint(index)
            if size:
                payload = b"".join((payload, b'"', varint(size), data))
        crc = extend_crc(crc, payload)
        size = len(payload)
        length = varint(size)
        top = crc >> 28
        record_bytes = 9 + len(length) + size
        if top and record_bytes < 4096:
            out += (
                _SHORT_FRAMES[record_bytes],
                _crc_field(crc),
                length,
                payload,
                _PADDING[-record_bytes & 7],
            )
        else:
            tag = b"%b%b\x1a%b" % (_ENTRY_TAGS, varint(crc), length)
            record_bytes = len(tag) + size
            out += (frame_length(record_bytes), tag, payload, _PADDING[-record_bytes & 7])
    return crc
