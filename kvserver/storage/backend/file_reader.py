"""Reads a backend file without writing to it, also while its member runs. It then has what was
flushed last, which may be a few seconds old."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import dropwhile
from typing import Any

import lmdb

from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.environment import LOCK, lmdb_errors
from kvserver.storage.backend.long_names import NAMED_TABLES, whole_names
from kvserver.storage.backend.partial_flush import MARKER, records_before
from kvserver.storage.backend.tables import KEY, TABLES

PIECE_PAIRS = 1000


class FileReader:
    """The tables of a file as they were when it was opened. Made by `open_file`."""

    def __init__(self, environment: lmdb.Environment, txn: lmdb.Transaction[bytes]) -> None:
        self._environment = environment
        self._txn = txn
        self.page_bytes: int = environment.stat()["psize"]
        self._handles = {
            name: environment.open_db(name.encode(), txn=txn, create=False)
            for name in sorted(TABLES)
            if txn.get(name.encode()) is not None
        }

    @property
    def tables(self) -> list[str]:
        """Those that are in the file, in the order of their names."""
        return list(self._handles)

    def _cursor(self, table: str) -> lmdb.Cursor[bytes]:
        return self._txn.cursor(self._handles[table])

    def _marker(self, table: str) -> bytes | None:
        return self._txn.get(MARKER) if table == KEY else None

    def items(self, table: str) -> Iterator[list[Pair]]:
        """The pairs in ascending order, piece by piece."""
        pieces = _pieces(records_before(self._marker(table), self._cursor(table).iternext()))
        return whole_names(pieces) if table in NAMED_TABLES else pieces

    def descending(self, table: str) -> Iterator[Pair]:
        marker, pairs = self._marker(table), self._cursor(table).iterprev()
        return pairs if marker is None else dropwhile(lambda pair: pair[0] >= marker, pairs)

    def get(self, table: str, key: bytes) -> bytes | None:
        marker = self._marker(table)
        return self._cursor(table).get(key) if marker is None or key < marker else None

    def stat(self, table: str) -> Mapping[str, Any]:
        """LMDB's own numbers: `entries`, `depth`, `branch_pages`, `leaf_pages` and
        `overflow_pages`."""
        return self._txn.stat(self._handles[table])

    def copy(self, descriptor: int) -> None:
        """Write the whole file without its free pages."""
        self._environment.copyfd(descriptor, compact=True)


@contextmanager
def open_file(path: str) -> Iterator[FileReader]:
    """Raises `FatalError` for a file that isn't a backend, or is damaged."""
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
            with environment.begin() as txn:
                yield FileReader(environment, txn)
        finally:
            environment.close()


def _pieces(pairs: Iterator[Pair]) -> Iterator[list[Pair]]:
    piece: list[Pair] = []
    for pair in pairs:
        piece.append(pair)
        if len(piece) == PIECE_PAIRS:
            yield piece
            piece = []
    if piece:
        yield piece
