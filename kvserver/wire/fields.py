"""Reads and writes the fields of a message whose schema protobuf doesn't know."""

from __future__ import annotations

import sys
from typing import Final

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from kvserver.wire.varint import varint

VARINT: Final = 0
FIXED64: Final = 1
BYTES: Final = 2
GROUP: Final = 3
FIXED32: Final = 5
WIDTHS: Final = {FIXED64: 8, FIXED32: 4}

Value = int | bytes
"""Bytes for a length-delimited field, an unsigned number for any other."""
WireField = tuple[int, int, Value]
"""Field number, wire type, value."""


def parse_fields(data: bytes, fields_max: int = sys.maxsize) -> list[WireField]:
    """All fields of a message, in order. Raises `DecodeError`, also for groups."""
    fields = UnknownFieldSet(Empty.FromString(data))
    if len(fields) > fields_max:
        raise DecodeError("too many fields")
    parsed: list[WireField] = []
    for field in fields:  # type: ignore[attr-defined]
        if field.wire_type == GROUP:
            raise DecodeError("groups are not supported")
        parsed.append((field.field_number, field.wire_type, field.data))
    return parsed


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
