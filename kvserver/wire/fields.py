"""Reads and writes raw protobuf fields, without a schema."""

from __future__ import annotations

import sys
from typing import Final

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from kvserver.wire.varint import read_checked_varint, varint

VARINT: Final = 0
FIXED64: Final = 1
BYTES: Final = 2
GROUP: Final = 3
GROUP_END: Final = 4
FIXED32: Final = 5
WIDTHS: Final = {FIXED64: 8, FIXED32: 4}

Value = int | bytes
"""A field's value: bytes if it is length-delimited, otherwise an unsigned number."""
WireField = tuple[int, int, Value]
"""A protobuf field as (field number, wire type, value)."""


def parse_fields(data: bytes, fields_max: int = sys.maxsize) -> list[WireField]:
    """Return all fields of a message, in order. Raises `DecodeError` if the data is invalid, has
    more than `fields_max` fields, or uses the obsolete protobuf type `group`."""
    fields = UnknownFieldSet(Empty.FromString(data))
    if len(fields) > fields_max:
        raise DecodeError(f"the message has too many fields; the limit is {fields_max}")
    parsed: list[WireField] = []
    for field in fields:  # type: ignore[attr-defined]
        if field.wire_type == GROUP:
            raise DecodeError("the message has a field of the unsupported protobuf type `group`")
        parsed.append((field.field_number, field.wire_type, field.data))
    return parsed


def parse_packed(data: bytes) -> list[int]:
    """Decode the varints of a packed repeated field. Raises `DecodeError` for invalid data."""
    numbers = []
    at = 0
    while at < len(data):
        number, at = read_checked_varint(data, at, len(data), True)
        numbers.append(number)
    return numbers


def field_extent(data: bytes, at: int) -> tuple[int, int]:
    """Return the start and end offsets of a length-delimited protobuf field's content. `at` is the
    offset of the field's one-byte tag. Raises `DecodeError`."""
    size, start = read_checked_varint(data, at + 1, len(data), True)
    return start, start + size


def write_field(number: int, wire_type: int, value: Value) -> bytes:
    tag = varint(number << 3 | wire_type)
    if isinstance(value, bytes):
        return tag + varint(len(value)) + value
    if wire_type == VARINT:
        return tag + varint(value)
    return tag + value.to_bytes(WIDTHS[wire_type], "little")


def signed(number: int) -> int:
    """Interpret an unsigned 64-bit number as a signed one."""
    return number - 2**64 if number >= 2**63 else number
