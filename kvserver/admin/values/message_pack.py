"""Converts MessagePack values to JSON, so that they can be displayed and compared."""

from __future__ import annotations

import json
from typing import Any

import msgpack

PACKED_BYTES_MAX = 512 * 1024
CONTAINER_TYPES = frozenset([*range(0x81, 0x90), *range(0x91, 0xA0), *range(0xDC, 0xE0)])
"""The first bytes of maps and arrays. Other types would match too many values by accident."""


def to_json(value: bytes) -> bytes | None:
    """Convert a MessagePack map or array to JSON, or return None if the value is neither, or is
    larger than PACKED_BYTES_MAX."""
    if not value or value[0] not in CONTAINER_TYPES or len(value) > PACKED_BYTES_MAX:
        return None
    try:
        # Check with `skip` that the data is complete, because `unpackb` allocates each array at its
        # declared size, which may be huge.
        unpacker = msgpack.Unpacker()
        unpacker.feed(value)
        unpacker.skip()
        content = msgpack.unpackb(
            value, strict_map_key=False, object_pairs_hook=_object, ext_hook=_extension
        )
        return json.dumps(content, default=_text, ensure_ascii=False).encode()
    except (ValueError, TypeError, OverflowError, RecursionError, msgpack.UnpackException):
        return None


def _object(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    return {_text(name) if isinstance(name, bytes) else name: item for name, item in pairs}


def _extension(code: int, data: bytes) -> str:
    return f"extension {code}: 0x{data.hex()}"


def _text(item: Any) -> str:
    """Convert binary data or a timestamp to text."""
    if isinstance(item, msgpack.Timestamp):
        return str(item.to_datetime().isoformat())
    try:
        return bytes.decode(item)
    except UnicodeDecodeError:
        return f"0x{item.hex()}"
