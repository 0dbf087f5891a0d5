"""Decodes protobuf without a schema. No Django.

The wire says field numbers and shapes only, so the reading is a guess and says so: a length-
delimited field is shown as a message where its bytes are one, else as text, else in hex.
https://protobuf.dev/programming-guides/encoding/
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

DEPTH_MAX = 12
FIELDS_MAX = 20_000
TEXT_BYTES_MAX = 2000
"""A longer field is cut in the reading."""

CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")

VARINT, FIXED64, BYTES, FIXED32 = 0, 1, 2, 5


class NoMessage(ValueError):
    """These bytes are no protobuf message."""


@dataclass(frozen=True, slots=True)
class Field:
    """`value` is a number, or bytes for a length-delimited field."""

    number: int
    wire_type: int
    value: int | bytes


def fields_of(data: bytes) -> list[Field]:
    """Every field of a message. Raises NoMessage if the bytes are not completely a valid
    message."""
    found = list(islice(_fields(data), FIELDS_MAX + 1))
    if len(found) > FIELDS_MAX:
        raise NoMessage("too many fields")
    return found


def _fields(data: bytes) -> Iterator[Field]:
    at = 0
    while at < len(data):
        tag, at = _varint(data, at)
        number, wire_type = tag >> 3, tag & 7
        if not 0 < number < 2**29:
            raise NoMessage(f"field number {number}")
        if wire_type == VARINT:
            value, at = _varint(data, at)
            yield Field(number, wire_type, value)
        elif wire_type == BYTES:
            size, at = _varint(data, at)
            if at + size > len(data):
                raise NoMessage("a field ends behind the message")
            yield Field(number, wire_type, data[at : at + size])
            at += size
        elif wire_type in (FIXED32, FIXED64):
            width = 4 if wire_type == FIXED32 else 8
            if at + width > len(data):
                raise NoMessage("a field ends behind the message")
            yield Field(number, wire_type, int.from_bytes(data[at : at + width], "little"))
            at += width
        else:
            raise NoMessage(f"wire type {wire_type}")


def _varint(data: bytes, at: int) -> tuple[int, int]:
    value = shift = 0
    while True:
        if at == len(data) or shift > 63:
            raise NoMessage("a number does not end")
        byte = data[at]
        value |= (byte & 0x7F) << shift
        at, shift = at + 1, shift + 7
        if byte < 0x80:
            if value >= 2**64:
                raise NoMessage("a number of more than 64 bits")
            return value, at


def is_message(data: bytes) -> bool:
    """A message of at least one field whose text, where it has some, is text. Short ASCII often
    parses by chance, so plain text is no message."""
    if not data or _is_text(data):
        return False
    try:
        return bool(fields_of(data))
    except NoMessage:
        return False


def message_text(data: bytes) -> str:
    return "\n".join(_lines(data, 0, [FIELDS_MAX]))


def _lines(data: bytes, depth: int, left: list[int]) -> Iterator[str]:
    """`left`: how many lines more, shared by all levels."""
    pad = "  " * depth
    for field in fields_of(data):
        if left[0] <= 0:
            yield f"{pad}…"
            return
        left[0] -= 1
        value = field.value
        if isinstance(value, int):
            yield f"{pad}{field.number}: {_number(field)}"
        elif value and depth < DEPTH_MAX and is_message(value):
            yield f"{pad}{field.number} {{"
            yield from _lines(value, depth + 1, left)
            yield f"{pad}}}"
        else:
            yield f"{pad}{field.number}: {_bytes(value)}"


def _number(field: Field) -> str:
    """The number, and its other possible meanings."""
    assert isinstance(field.value, int)
    if field.wire_type == VARINT:
        signed = field.value - 2**64 if field.value >= 2**63 else field.value
        return str(signed)
    is_64 = field.wire_type == FIXED64
    width, code = (8, "<d") if is_64 else (4, "<f")
    [real] = struct.unpack(code, field.value.to_bytes(width, "little"))
    return f"{field.value}  # 0x{field.value:0{width * 2}x}, as a float {real!r}"


def _bytes(value: bytes) -> str:
    head = value[:TEXT_BYTES_MAX]
    cut = f" … {len(value)} bytes" if len(value) > len(head) else ""
    if _is_text(value):
        text = head.decode(errors="ignore")
        escaped = text.replace("\\", "\\\\").replace('"', '\\"')
        return (
            '"' + escaped.replace("\n", "\\n").replace("\t", "\\t").replace("\r", "\\r") + f'"{cut}'
        )
    return f"0x{head.hex()}{cut}"


def _is_text(data: bytes) -> bool:
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return False
    return CONTROL.search(text) is None
