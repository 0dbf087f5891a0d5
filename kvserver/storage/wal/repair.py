"""Repairs the end of the last segment before a log is used."""

from __future__ import annotations

import contextlib

from kvserver.storage.filesystem import FileSystem, write_file

_BLOCK_BYTES = 1 << 20
_ZEROS = bytes(_BLOCK_BYTES)


def repair_tail(fs: FileSystem, path: str, handle: int, good_bytes: int) -> None:
    """Truncate a torn record, and keep a copy of the original file (spec/storage.md §2.5)."""
    write_file(fs, path + ".broken", fs.read_file(path))
    fs.truncate(handle, good_bytes)
    fs.sync(handle)


def clear_tail(
    fs: FileSystem, handle: int, image: bytes, good_bytes: int, segment_bytes: int
) -> None:
    """Zero everything after the last good record, so that stale bytes never look like records."""
    if len(image) >= segment_bytes and is_zero_from(image, good_bytes):
        return
    fs.truncate(handle, good_bytes)
    with contextlib.suppress(OSError):  # Without space for all of it, the file grows as it is used.
        fs.allocate(handle, segment_bytes)
    fs.sync(handle)


def is_zero_from(image: bytes, offset: int) -> bool:
    while offset < len(image):
        rest = min(_BLOCK_BYTES, len(image) - offset)
        if not image.startswith(_ZEROS if rest == _BLOCK_BYTES else bytes(rest), offset):
            return False
        offset += rest
    return True
