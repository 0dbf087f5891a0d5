"""Reads a backend file without modifying it, even while its member runs. The reader sees the last
flush, which may be a few seconds old."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import lmdb

from kvserver.errors import FatalError
from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.environment import LOCK, PARTIAL_FLUSH, lmdb_errors
from kvserver.storage.backend.long_names import NAMED_TABLES, full_names
from kvserver.storage.backend.tables import TABLES
from kvserver.storage.backend.write_buffer import slices

PIECE_PAIRS = 1000
MAGIC = (0xBEEFC0DE).to_bytes(4, sys.byteorder)
MAGIC_OFFSET = 16


class FileReader:
    """Reads the tables of a backend file as they were when `open_file` opened it."""

    def __init__(self, environment: lmdb.Environment, txn: lmdb.Transaction[bytes]) -> None:
        self._environment = environment
        self._txn = txn
        self.page_bytes: int = environment.stat()["psize"]
        self.size_bytes = _used_bytes(environment)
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
        pieces = slices(self._pairs(table), PIECE_PAIRS)
        return full_names(pieces) if table in NAMED_TABLES else pieces

    def _pairs(self, table: str) -> Iterator[Pair]:
        """Yield the rows of a table, and fail if there are fewer than LMDB's statistics say. LMDB
        itself stops at a zeroed page without an error."""
        count = 0
        for pair in self._cursor(table).iternext():
            count += 1
            yield pair
        if count != self.stat(table)["entries"]:
            raise lmdb.CorruptedError(f"table {table} is cut off")

    def descending(self, table: str) -> Iterator[Pair]:
        return self._cursor(table).iterprev()

    def get(self, table: str, key: bytes) -> bytes | None:
        return self._cursor(table).get(key)

    def stat(self, table: str) -> Mapping[str, Any]:
        """Return LMDB's statistics of a table: `entries`, `depth`, `branch_pages`, `leaf_pages` and
        `overflow_pages`."""
        return self._txn.stat(self._handles[table])

    def copy(self, descriptor: int) -> None:
        """Write a copy of the database, without its free pages, to a file descriptor."""
        self._environment.copyfd(descriptor, compact=True)


@contextmanager
def open_file(path: str) -> Iterator[FileReader]:
    """Open a backend file for reading. Raises `FatalError` if it is damaged or not a backend."""
    with lmdb_errors(f"cannot read {path}"):
        environment = lmdb.open(
            path,
            subdir=False,
            readonly=True,
            # Without a lock file no member has it open.
            lock=os.path.exists(path + LOCK),
            max_dbs=len(TABLES),
        )
        try:
            if os.path.getsize(path) < (used := _used_bytes(environment)):
                # Reading beyond the end would kill the process. A valid file may also be this
                # short.
                raise FatalError(
                    f"{path} ends before its last page. Copy it again, or extend it with "
                    f"`truncate -s {used} {path}`: missing data is then reported"
                )
            with environment.begin() as txn:
                if txn.get(PARTIAL_FLUSH) is not None:
                    raise FatalError(
                        f"{path} contains an incomplete flush. Start its member once to repair it"
                    )
                yield FileReader(environment, txn)
        finally:
            environment.close()


def is_lmdb_file(path: str) -> bool:
    with open(path, "rb") as file:
        return file.read(MAGIC_OFFSET + len(MAGIC))[MAGIC_OFFSET:] == MAGIC


def _used_bytes(environment: lmdb.Environment) -> int:
    return int((environment.info()["last_pgno"] + 1) * environment.stat()["psize"])
