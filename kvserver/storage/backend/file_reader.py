"""Reads a member's LMDB database (the *backend file*) without modifying it, for tools such as
`kvutl`. The member must not be running."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import lmdb

from kvserver.errors import FatalError
from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.check import check_pages, open_pages
from kvserver.storage.backend.checksums import (
    CHECKSUMS,
    TOTALS,
    checked_table,
    decode_totals,
    empty_totals,
)
from kvserver.storage.backend.environment import lmdb_errors
from kvserver.storage.backend.file_lock import read_lock
from kvserver.storage.backend.long_names import NAMED_TABLES, full_names
from kvserver.storage.backend.pages import MAGIC
from kvserver.storage.backend.tables import TABLES
from kvserver.storage.backend.write_buffer import bounded_slices

PIECE_PAIRS = 1000
PIECE_BYTES = 1 << 20
MAGIC_OFFSET = 16


class FileReader:
    """Reads the tables of a backend file as they were when `open_file` opened it."""

    def __init__(self, environment: lmdb.Environment, txn: lmdb.Transaction[bytes]) -> None:
        self._environment = environment
        self._txn = txn
        self.page_bytes: int = environment.stat()["psize"]
        self.size_bytes = _used_bytes(environment)
        totals = txn.get(TOTALS)
        self._totals = empty_totals() if totals is None else decode_totals(totals)
        self._handles = {
            name: environment.open_db(name.encode(), txn=txn, create=False)
            for name in sorted(TABLES)
            if txn.get(name.encode()) is not None
        }

    @property
    def tables(self) -> list[str]:
        """The names of the tables in the file, sorted."""
        return list(self._handles)

    def _cursor(self, table: str) -> lmdb.Cursor[bytes]:
        return self._txn.cursor(self._handles[table])

    def items(self, table: str) -> Iterator[list[Pair]]:
        """Yield the rows of a table in ascending order, a list of rows at a time."""
        stored = bounded_slices(self._cursor(table).iternext(), PIECE_PAIRS, PIECE_BYTES)
        pieces = checked_table(stored, table, self._totals)
        return full_names(pieces) if table in NAMED_TABLES else pieces

    def descending(self, table: str) -> Iterator[Pair]:
        for key, stored in self._cursor(table).iterprev():
            yield key, CHECKSUMS[table].value(key, stored)

    def get(self, table: str, key: bytes) -> bytes | None:
        stored = self._cursor(table).get(key)
        return None if stored is None else CHECKSUMS[table].value(key, stored)

    def stat(self, table: str) -> Mapping[str, Any]:
        """Return LMDB's statistics of a table: `entries`, `depth`, `branch_pages`, `leaf_pages` and
        `overflow_pages`."""
        return self._txn.stat(self._handles[table])

    def copy(self, descriptor: int) -> None:
        """Write a copy of the database, without its free pages, to a file descriptor."""
        self._environment.copyfd(descriptor, compact=True)


@contextmanager
def open_file(path: str) -> Iterator[FileReader]:
    """Check all of a backend file, and open it for reading. Raises `DamagedDatabase` if the file is
    damaged, and another `FatalError` if it is in use or unreadable."""
    with lmdb_errors(f"cannot read {path}"), read_lock(path) as locked, open_pages(path) as pages:
        environment = lmdb.open(
            path,
            subdir=False,
            readonly=True,
            map_size=os.path.getsize(path),
            lock=False,
            max_dbs=len(TABLES),
        )
        try:
            if not os.path.samestat(os.fstat(locked.fileno()), os.stat(path)):
                raise FatalError(f"{path} was replaced while it was read: try again")
            with environment.begin() as txn:
                check_pages(pages)
                yield FileReader(environment, txn)
        finally:
            environment.close()


def is_lmdb_file(path: str) -> bool:
    with open(path, "rb") as file:
        return file.read(MAGIC_OFFSET + 4)[MAGIC_OFFSET:] == MAGIC.to_bytes(4, sys.byteorder)


def _used_bytes(environment: lmdb.Environment) -> int:
    return int((environment.info()["last_pgno"] + 1) * environment.stat()["psize"])
