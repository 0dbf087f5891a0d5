"""Protobuf on the wire: https://protobuf.dev/programming-guides/encoding/"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from kvserver.kubernetes.errors import ObjectError
from kvserver.wire.varint import varint

VARINT: Final = 0
FIXED64: Final = 1
BYTES: Final = 2
FIXED32: Final = 5
WIDTHS: Final = {FIXED64: 8, FIXED32: 4}

Value = int | bytes
"""Bytes for a length-delimited field, an unsigned number for any other."""
WireField = tuple[int, int, Value]
"""Field number, wire type, value."""

NUMBER_MAX: Final = 2**29 - 1
UINT64_MAX: Final = 2**64 - 1


def read_fields(data: bytes) -> list[WireField]:
    """Every field of a message, in the order of the bytes."""
    found: list[WireField] = []
    at, end = 0, len(data)
    while at < end:
        tag = data[at]
        at += 1
        if tag >= 0x80:  # hot: most tags and lengths are a single byte
            tag, at = read_varint(data, at - 1)
        number, wire_type = tag >> 3, tag & 7
        if not 0 < number <= NUMBER_MAX:
            raise ObjectError(f"field number {number} is not valid")
        if wire_type == BYTES:
            size, at = read_varint(data, at)
            stop = at + size
            if stop > end:
                raise ObjectError(f"field {number} is cut off")
            found.append((number, wire_type, data[at:stop]))
            at = stop
        elif wire_type == VARINT:
            value, at = read_varint(data, at)
            found.append((number, wire_type, value))
        elif wire_type in WIDTHS:
            stop = at + WIDTHS[wire_type]
            if stop > end:
                raise ObjectError(f"field {number} is cut off")
            found.append((number, wire_type, int.from_bytes(data[at:stop], "little")))
            at = stop
        else:
            raise ObjectError(f"field {number} has the unknown wire type {wire_type}")
    return found


def read_typed(data: bytes, wire_types: Mapping[int, int]) -> list[tuple[int, Value]]:
    """Numbers and values of the fields of a small message, which must have these wire types."""
    fields = read_fields(data)
    for number, wire_type, _ in fields:
        if wire_types.get(number, wire_type) != wire_type:
            raise ObjectError(f"field {number} has the wire type {wire_type}")
    return [(number, value) for number, _, value in fields]


def read_varints(data: bytes) -> list[int]:
    """The numbers of a packed field."""
    found, at = [], 0
    while at < len(data):
        number, at = read_varint(data, at)
        found.append(number)
    return found


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """The number at the position `at`, and the position after it."""
    number = shift = 0
    while True:
        if at >= len(data):
            raise ObjectError("a number is cut off")
        byte = data[at]
        at += 1
        number |= (byte & 0x7F) << shift
        if number > UINT64_MAX:
            raise ObjectError("a number has more than 64 bits")
        if byte < 0x80:
            return number, at
        shift += 7


def write_field(number: int, wire_type: int, value: Value) -> bytes:
    tag = varint(number << 3 | wire_type)
    if isinstance(value, bytes):
        return tag + varint(len(value)) + value
    if wire_type == VARINT:
        return tag + varint(value)
    return tag + value.to_bytes(WIDTHS[wire_type], "little")


def signed(number: int) -> int:
    """An unsigned 64-bit number as two's complement."""
    return number - 2**64 if number >= 2**63 else number
