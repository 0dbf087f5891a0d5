"""A temporary table with a row per key, for tools that read a whole database in bounded memory."""

from __future__ import annotations

import errno
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, Generic, TypeVar

from kvserver.storage.temporary import temporary_directory

CACHE_KIB = 16 * 1024

Value = TypeVar("Value", bytes, int)


class KeyTable(Generic[Value]):
    """Maps keys to bytes or to signed 64-bit integers."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._db = connection
        self._db.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
        self._db.execute("CREATE TABLE keys (key PRIMARY KEY, value) WITHOUT ROWID")

    def set(self, key: bytes, value: Value | None) -> None:
        """Store a value. None deletes the key."""
        if value is None:
            self._db.execute("DELETE FROM keys WHERE key = ?", (key,))
        else:
            self._db.execute("REPLACE INTO keys VALUES (?, ?)", (key, value))

    def get(self, key: bytes) -> Value | None:
        row = self._db.execute("SELECT value FROM keys WHERE key = ?", (key,)).fetchone()
        return row[0] if row else None

    def count(self) -> int:
        return int(self._db.execute("SELECT count(*) FROM keys").fetchone()[0])

    def items(self) -> Iterator[tuple[bytes, Value]]:
        return self._db.execute("SELECT key, value FROM keys ORDER BY key")

    def values_between(self, first: Value, last: Value) -> Iterator[Value]:
        """Yield the values from `first` to `last`, inclusive."""
        self._db.execute("CREATE INDEX IF NOT EXISTS by_value ON keys (value)")
        rows = self._db.execute("SELECT value FROM keys WHERE value BETWEEN ? AND ?", (first, last))
        return (value for (value,) in rows)


@contextmanager
def key_table() -> Iterator[KeyTable[Any]]:
    """Yield an empty `KeyTable`. Data that exceeds `CACHE_KIB` goes to a temporary file, or stays
    in memory if no temporary directory is writable. Raises OSError if the file can't be written."""
    try:
        temporary_directory()  # raises if no temporary directory is writable
        name = ""  # SQLite creates a temporary file
        store = "DEFAULT"
    except FileNotFoundError:
        name = ":memory:"
        store = "MEMORY"
    try:
        with closing(sqlite3.connect(name, check_same_thread=False)) as connection:
            connection.execute(f"PRAGMA temp_store = {store}")
            yield KeyTable(connection)
    except sqlite3.OperationalError as error:
        code = errno.ENOSPC if error.sqlite_errorcode == sqlite3.SQLITE_FULL else errno.EIO
        reason = f"a temporary file in {temporary_directory()} can't be written: {error}"
        raise OSError(code, reason) from None
