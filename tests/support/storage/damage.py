"""The ways in which disks and people damage a file. The simulator and real members get the same."""

from __future__ import annotations

import os
import random
from pathlib import Path

BIT = "flipped bit"
ZEROS = "zeroed block"
ZEROED_END = "zeroed last block"
NOISE = "block of noise"
MISPLACED = "misplaced block"
TRUNCATION = "truncation"
DELETION = "deletion"
KINDS = (BIT, ZEROS, ZEROED_END, NOISE, MISPLACED, TRUNCATION, DELETION)
BLOCK_BYTES = 4096


def change(content: bytes, kind: str, rng: random.Random, block: int) -> tuple[int, bytes]:
    """Choose an offset in the used part of `content`, and the bytes that damage writes there. A
    truncation writes none. `block` is the block size."""
    used = len(content.rstrip(b"\0")) or 1
    offset = used - 1 if kind == ZEROED_END else rng.randrange(used)
    if kind == BIT:
        return offset, bytes([content[offset] ^ 1 << rng.randrange(8)])
    if kind == TRUNCATION:
        return offset, b""
    start, source = offset // block * block, rng.randrange(used) // block * block
    size = len(content[start : start + block])
    data = {NOISE: rng.randbytes(size), MISPLACED: content[source : source + size]}.get(kind, b"")
    return start, data.ljust(size, b"\0")


def damage_file(path: Path, kind: str, rng: random.Random) -> None:
    """Damage a real file durably. An empty file is deleted."""
    content = path.read_bytes()
    if kind == DELETION or not content:
        path.unlink()
        return
    offset, data = change(content, kind, rng, BLOCK_BYTES)
    if path.name == "keydeck.format" and any(byte in b"0123456789" for byte in data):
        data = b"?"  # another number is the format of another release, which is refused
    with path.open("r+b", buffering=0) as file:
        if kind == TRUNCATION:
            file.truncate(offset)
        os.pwrite(file.fileno(), data, offset)
        os.fsync(file.fileno())
