"""Reads protobuf's wire format. All functions raise `ObjectError` for malformed data."""

from __future__ import annotations

from collections.abc import Mapping

from google.protobuf.message import DecodeError

from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.wire.fields import Value, WireField, field_extent, parse_fields, parse_packed

INVALID_NUMBER = "a number is cut off or has more than 64 bits"


def read_fields(data: bytes) -> list[WireField]:
    """Return (number, wire type, value) for each field. Raises `ObjectError` for malformed data."""
    try:
        return parse_fields(data)
    except DecodeError:
        raise ObjectError("the protobuf message is cut off or malformed") from None


def last_values(data: bytes) -> dict[int, Value]:
    """Return a message's values by field number. If a field is repeated, the last value wins."""
    return {number: value for number, _, value in read_fields(data)}


def read_typed(data: bytes, wire_types: Mapping[int, int]) -> list[tuple[int, Value]]:
    """Return (number, value) for the fields of a message. `wire_types` maps field numbers to their
    expected wire types. Raises `ObjectError` if a type differs, or the message is malformed."""
    fields = read_fields(data)
    for number, wire_type, _ in fields:
        expected = wire_types.get(number, wire_type)
        if wire_type != expected:
            raise ObjectError(f"field {number} has the wire type {wire_type}; expected {expected}")
    return [(number, value) for number, _, value in fields]


def read_packed(data: bytes) -> list[int]:
    """Return the numbers in a packed repeated field. Raises `ObjectError` for malformed data."""
    try:
        return parse_packed(data)
    except DecodeError:
        raise ObjectError(INVALID_NUMBER) from None


def read_extent(data: bytes, at: int) -> tuple[int, int]:
    """Return the start and end offsets of the content of the length-delimited field at `at`. Raises
    `ObjectError` if the field's length is malformed."""
    try:
        return field_extent(data, at)
    except DecodeError:
        raise ObjectError(INVALID_NUMBER) from None
