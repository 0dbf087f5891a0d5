"""Reads protobuf's wire format; all functions raise `ObjectError`."""

from __future__ import annotations

from collections.abc import Mapping

from google.protobuf.message import DecodeError

from kvserver.kubernetes.errors import ObjectError
from kvserver.wire.decoding import read_checked_varint
from kvserver.wire.fields import Value, WireField, parse_fields


def read_fields(data: bytes) -> list[WireField]:
    try:
        return parse_fields(data)
    except DecodeError:
        raise ObjectError("the protobuf message is cut off or malformed") from None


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
    try:
        return read_checked_varint(data, at, len(data), True)
    except DecodeError:
        raise ObjectError("a number is cut off or has more than 64 bits") from None
