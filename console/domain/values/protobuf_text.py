"""Decodes protobuf without a schema.

The encoding only contains field numbers and wire types, so the result is a guess. A
length-delimited field is shown as a message if it parses as one, otherwise as text or in hex. See
https://protobuf.dev/programming-guides/encoding/
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from kvserver.wire.fields import VARINT, WIDTHS, parse_fields, signed

DEPTH_MAX = 12
FIELDS_MAX = 20_000
TEXT_BYTES_MAX = 2000
"""The length at which a field is truncated."""

CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")


def is_message(data: bytes) -> bool:
    """Whether the bytes are a protobuf message with at least one field. Plain text doesn't count,
    because short ASCII often parses by chance."""
    if not data or _is_text(data):
        return False
    try:
        return bool(parse_fields(data, FIELDS_MAX))
    except DecodeError:
        return False


@dataclass(slots=True)
class _Budget:
    """The number of fields that a message and its nested messages may still show."""

    fields: int


def message_text(data: bytes) -> str:
    """Format a protobuf message as text. Raises DecodeError if it is malformed."""
    return "\n".join(_lines(data, 0, _Budget(FIELDS_MAX)))


def _lines(data: bytes, depth: int, budget: _Budget) -> Iterator[str]:
    """Yield a protobuf message as text lines."""
    pad = "  " * depth
    for number, wire_type, value in parse_fields(data, FIELDS_MAX):
        if budget.fields <= 0:
            yield f"{pad}…"
            return
        budget.fields -= 1
        if isinstance(value, int):
            yield f"{pad}{number}: {_number(wire_type, value)}"
        elif value and depth < DEPTH_MAX and is_message(value):
            yield f"{pad}{number} {{"
            yield from _lines(value, depth + 1, budget)
            yield f"{pad}}}"
        else:
            yield f"{pad}{number}: {_bytes(value)}"


def _number(wire_type: int, value: int) -> str:
    """Format a numeric field. A fixed-width one is also shown in hex and as a float."""
    if wire_type == VARINT:
        return str(signed(value))
    width = WIDTHS[wire_type]
    [real] = struct.unpack("<d" if width == 8 else "<f", value.to_bytes(width, "little"))
    return f"{value}  # 0x{value:0{width * 2}x}, as a float {real!r}"


def _bytes(value: bytes) -> str:
    head = value[:TEXT_BYTES_MAX]
    cut = f" … {len(value)} bytes" if len(value) > len(head) else ""
    if _is_text(value):
        text = head.decode(errors="ignore")
        escaped = text.replace("\\", "\\\\").replace('"', '\\"')
        escaped = escaped.replace("\n", "\\n").replace("\t", "\\t").replace("\r", "\\r")
        return f'"{escaped}"{cut}'
    return f"0x{head.hex()}{cut}"


def _is_text(data: bytes) -> bool:
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return False
    return CONTROL.search(text) is None
