"""Changes a member's database file behind its back."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import lmdb

from kvserver.storage.backend.checksums import (
    CHECKSUMS,
    TOTALS,
    crc_of,
    decode_totals,
    number_of,
)
from kvserver.storage.backend.tables import KEY, TABLES

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def _open(path: str) -> lmdb.Environment:
    return lmdb.open(path, subdir=False, max_dbs=len(TABLES), map_size=1 << 30)


def remove_totals(path: str) -> None:
    with _open(path) as file, file.begin(write=True) as txn:
        txn.delete(TOTALS)


def lose_record(path: str, revision: bytes) -> None:
    """Remove a record as a lost write does: all pages are valid, and only the totals differ."""
    with _open(path) as file, file.begin(write=True) as txn:
        assert txn.delete(revision, db=file.open_db(KEY.encode(), txn=txn))


def replace_record(path: str, revision: bytes, record: bytes) -> None:
    """Replace a record, and keep all checksums valid."""
    with _open(path) as file, file.begin(write=True) as txn:
        handle, totals = file.open_db(KEY.encode(), txn=txn), decode_totals(txn.get(TOTALS))
        old = txn.get(revision, db=handle)
        new = CHECKSUMS[KEY].seal(revision, record, number_of(old))
        totals.tables[KEY].add(0, crc_of(new) - crc_of(old))
        txn.put(revision, new, db=handle)
        txn.put(TOTALS, totals.encode())


def overwrite(path: Path, offset: int, data: bytes) -> None:
    """Write into a file in place, so that a process that has mapped it sees the change."""
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def offsets_of(path: Path, text: bytes) -> list[int]:
    """Return all places of `text` in a file. Free pages may hold further copies of a row."""
    content, found = path.read_bytes(), [-1]
    while (offset := content.find(text, found[-1] + 1)) >= 0:
        found.append(offset)
    assert found[1:], f"{text!r} is not in the file"
    return found[1:]


def flip_bit(path: Path, text: bytes) -> None:
    """Change one bit in the last byte of `text`, wherever the file has it."""
    for offset in offsets_of(path, text):
        overwrite(path, offset + len(text) - 1, bytes([text[-1] ^ 1]))


def zero_page(path: Path, text: bytes) -> None:
    """Fill the pages that contain `text` with zeros."""
    for offset in offsets_of(path, text):
        overwrite(path, offset - offset % PAGE_BYTES, bytes(PAGE_BYTES))


def copy_directory(source: Path, target: Path) -> Path:
    """Copy a data directory without the preallocated part of its log. The member may be running, so
    leave out temporary files, which it can rename at any moment."""

    def copy(old: str, new: str) -> None:
        with open(old, "rb") as file:
            Path(new).write_bytes(file.read(256 * 1024))

    temporary = shutil.ignore_patterns("*.tmp")
    return shutil.copytree(source, target, ignore=temporary, copy_function=copy)
