"""Encodes and decodes protobuf's variable-length integers (varints).

Each byte holds seven bits of the number, the lowest bits first. The top bit of a byte is set if
more bytes follow.

The encodings of small numbers come from a table. A larger table, for IDs and revisions, wouldn't
fit in the CPU cache, and would make a put 25 % slower."""

from __future__ import annotations

from typing import Final

from google.protobuf.message import DecodeError

INVALID_DATA: Final = "cannot parse invalid wire-format data"
_UINT64_MAX: Final = 2**64 - 1
VARINT_BYTES_MAX: Final = 10
_FINAL_BYTES: Final = [bytes((n,)) for n in range(0x80)]
_CONTINUATION_BYTES: Final = [bytes((n | 0x80,)) for n in range(0x80)]
SHORT_VARINTS: Final = _FINAL_BYTES + [
    low + high for high in _FINAL_BYTES[1:] for low in _CONTINUATION_BYTES
]
"""A table of the varint encodings of all numbers below 2^14."""


def varint(number: int) -> bytes:
    """Encode a varint. Negative numbers are 64-bit two's complement and take ten bytes."""
    if number < 0:
        number &= 0xFFFF_FFFF_FFFF_FFFF
    if number < 0x4000:
        return SHORT_VARINTS[number]
    if number < 0x20_0000:
        return low_bits(number) + _FINAL_BYTES[number >> 14]
    if number < 0x1000_0000:
        return (_spread(number) | 0x80_8080).to_bytes(4, "little")
    return (_spread(number) | 0x8080_8080).to_bytes(4, "little") + varint(number >> 28)


def _spread(number: int) -> int:
    """Spread the lowest 28 bits over four bytes, seven bits in each."""
    return (
        number & 0x7F
        | (number & 0x3F80) << 1
        | (number & 0x1F_C000) << 2
        | (number & 0xFE0_0000) << 3
    )


def low_bits(number: int) -> bytes:
    """Encode the lowest 14 bits as the first two bytes of a longer varint."""
    return _CONTINUATION_BYTES[number & 0x7F] + _CONTINUATION_BYTES[number >> 7 & 0x7F]


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Decode the varint at `at` in valid data. Return it and the position after it."""
    byte = data[at]
    if byte < 0x80:
        return byte, at + 1
    number = byte & 0x7F
    shift = 7
    while True:
        at += 1
        byte = data[at]
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, at + 1
        shift += 7


def length_delimited(tag: bytes, body: bytes) -> bytes:
    return tag + varint(len(body)) + body


def number_field(tag: bytes, number: int) -> bytes:
    """Encode a varint field, or nothing if the number is zero, the default."""
    return tag + varint(number) if number else b""


def read_checked_varint(data: bytes, position: int, end: int, is_strict: bool) -> tuple[int, int]:
    """Decode a varint in untrusted data, or raise `DecodeError`. Return it and the position after
    it. Unless `is_strict`, bits beyond the 64th are ignored, as in etcd before 3.7."""
    number = shift = 0
    while position < end and shift < 64:
        byte = data[position]
        position += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            if is_strict and number > _UINT64_MAX:
                break
            return number & _UINT64_MAX, position
        shift += 7
    raise DecodeError(INVALID_DATA)
