"""The format in which Keydeck members send each other a database (spec/peer.md §4.3).

The database is sent as frames, each with some rows (keys and values) of one table. The receiver can
store each frame as it arrives, which etcd's bbolt image doesn't allow.

    frame = size of the body (4 bytes) | CRC-32C of the body (4) | body
    body  = size of the table's name (1) | number of rows (2) | name | sizes | keys and values
    sizes = for each row, the size of its key (4) and of its value (4)

Numbers are little-endian. A frame with an empty body ends the database."""

from __future__ import annotations

import struct
from typing import Final

import google_crc32c

from kvserver.errors import KeydeckError
from kvserver.limits import IMAGE_PAGE_RUN_BYTES_MAX
from kvserver.storage.backend.api import Pair

FRAME_HEAD: Final = struct.Struct("<II")
BODY_HEAD: Final = struct.Struct("<BH")
LAST_FRAME: Final = FRAME_HEAD.pack(0, 0)
ROWS_MAX: Final = 500
"""The most rows that are sent in one frame. Storing and indexing them takes about 3 ms."""


def encode_frame(table: bytes, rows: list[Pair]) -> list[bytes]:
    """Encode `rows` of `table` as one frame. Return the frame in two parts: head and body."""
    data: list[bytes] = []
    for key, value in rows:
        data.append(key)
        data.append(value)
    sizes = struct.pack(f"<{len(data)}I", *map(len, data))
    body = b"".join([BODY_HEAD.pack(len(table), len(rows)), table, sizes, *data])
    return [FRAME_HEAD.pack(len(body), google_crc32c.value(body)), body]


def body_size(head: bytes) -> int:
    """Return the number of bytes that follow a frame's head. Raises `KeydeckError` if the frame is
    too large."""
    size: int = FRAME_HEAD.unpack(head)[0]
    if size > IMAGE_PAGE_RUN_BYTES_MAX:
        raise KeydeckError(
            f"the received snapshot is invalid: a frame has {size} bytes; "
            f"the limit is {IMAGE_PAGE_RUN_BYTES_MAX}"
        )
    return size


def decode_frame(head: bytes, body: bytes) -> tuple[bytes, list[Pair]]:
    """Return the name of a frame's table, and its rows. Raises `KeydeckError` if the frame is
    corrupt."""
    _, checksum = FRAME_HEAD.unpack(head)
    if google_crc32c.value(body) != checksum:
        raise KeydeckError("the received snapshot is corrupt: a frame has a wrong checksum")
    try:
        name_bytes, count = BODY_HEAD.unpack_from(body)
        name_end: int = BODY_HEAD.size + name_bytes
        sizes: tuple[int, ...] = struct.unpack_from(f"<{2 * count}I", body, name_end)
    except struct.error:
        raise KeydeckError("the received snapshot is corrupt: a frame is cut off") from None
    start = name_end + 4 * len(sizes)
    key_sizes = sizes[::2]
    if start + sum(sizes) != len(body) or 0 in key_sizes:
        raise KeydeckError(
            "the received snapshot is corrupt: a frame has an empty key, "
            "or row sizes that don't match its length"
        )
    rows: list[Pair] = []
    for at in range(0, len(sizes), 2):
        key_end = start + sizes[at]
        value_end = key_end + sizes[at + 1]
        rows.append((body[start:key_end], body[key_end:value_end]))
        start = value_end
    return body[BODY_HEAD.size : name_end], rows
