"""Decodes protobuf without a schema.

The wire says field numbers and shapes only, so the reading is a guess and says so: a length-
delimited field is shown as a message where its bytes are one, else as text, else in hex.
https://protobuf.dev/programming-guides/encoding/
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator

from google.protobuf.message import DecodeError

from kvserver.wire.fields import VARINT, WIDTHS, parse_fields, signed

DEPTH_MAX = 12
FIELDS_MAX = 20_000
TEXT_BYTES_MAX = 2000
"""A longer field is cut in the reading."""

CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")


def is_message(data: bytes) -> bool:
    """A message of at least one field whose text, where it has some, is text. Short ASCII often
    parses by chance, so plain text is no message."""
    if not data or _is_text(data):
        return False
    try:
        return bool(parse_fields(data, FIELDS_MAX))
    except DecodeError:
        return False


def message_text(data: bytes) -> str:
    return "\n".join(_lines(data, 0, [FIELDS_MAX]))


def _lines(data: bytes, depth: int, left: list[int]) -> Iterator[str]:
    """`left`: how many lines more, shared by all levels."""
    pad = "  " * depth
    for number, wire_type, value in parse_fields(data, FIELDS_MAX):
        if left[0] <= 0:
            yield f"{pad}…"
            return
        left[0] -= 1
        if isinstance(value, int):
            yield f"{pad}{number}: {_number(wire_type, value)}"
        elif value and depth < DEPTH_MAX and is_message(value):
            yield f"{pad}{number} {{"
            yield from _lines(value, depth + 1, left)
            yield f"{pad}}}"
        else:
            yield f"{pad}{number}: {_bytes(value)}"


def _number(wire_type: int, value: int) -> str:
    """The number, and its other possible meanings."""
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
