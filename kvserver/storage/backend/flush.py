"""Writes one buffer and its marks atomically (spec/storage.md §4.2): in one LMDB transaction, or in
several if it has a deletion of very many keys (partial_flush.py).

Runs in the flush thread. py-lmdb releases the GIL around every call, and next to a busy event loop
it takes about a millisecond to get it back. So the many small calls are made in slices during which
the loop pauses: a record takes 0.3 us then. The commit is one long call without the GIL and needs
no pause.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import TypeVar

import lmdb

from kvserver.errors import FatalError
from kvserver.limits import (
    FLUSH_PART_BYTES,
    FLUSH_SLICE_BYTES,
    FLUSH_SLICE_RECORDS,
    FLUSH_SLICE_REMOVALS,
    FLUSH_SLICE_TOMBSTONES,
)
from kvserver.platform import failpoints
from kvserver.storage.backend.api import Grant, Pair
from kvserver.storage.backend.environment import Environment, lmdb_errors
from kvserver.storage.backend.partial_flush import MARKER
from kvserver.storage.backend.tables import KEY
from kvserver.storage.backend.write_buffer import WriteBuffer

T = TypeVar("T")


class FlushJob:
    """Contains a frozen buffer, with the marks among its rows, and the environment to write to."""

    def __init__(
        self, environment: Environment, buffer: WriteBuffer, reads_ahead: bool = False
    ) -> None:
        """`reads_ahead`: pages of the records to remove may have to come from the disk."""
        self.environment = environment
        self.reads_ahead = reads_ahead
        self.buffer = buffer
        self.size_bytes = 0
        self.size_in_use_bytes = 0
        self.is_durable = False

    def run(self, grant: Grant) -> None:
        size = FLUSH_SLICE_TOMBSTONES if self.buffer.tombstones else FLUSH_SLICE_RECORDS
        pieces = record_slices(self.buffer.pairs(), size)
        is_last = False
        with lmdb_errors("the flush of the backend failed"):
            while not is_last:
                with self.environment.lmdb.begin(write=True) as txn:
                    is_last = self._write_records(txn, pieces, grant)
                    if is_last:
                        self._write_changes(txn, grant)
                        failpoints.hit("beforeCommit")
            self.size_bytes = self.environment.allocated_bytes()
        self.is_durable = True
        failpoints.hit("afterCommit")

    def _write_records(
        self, txn: lmdb.Transaction[bytes], pieces: Iterator[list[Pair]], grant: Grant
    ) -> bool:
        """True: all records are written. False: `txn` has a part of them and the marker."""
        cursor = txn.cursor(self.environment.tables[KEY])
        part_bytes = 0
        while part_bytes < FLUSH_PART_BYTES:
            with grant:
                piece = next(pieces, None)
                if piece is None:
                    return True
                _, added = cursor.putmulti(piece, append=True)
                if added != len(piece):
                    raise FatalError(
                        "the flush of the backend failed: it already has a record at or above "
                        f"{piece[0][0].hex()}. Its file and the log do not belong together."
                    )
                if self.buffer.tombstones:
                    txn.put(MARKER, piece[0][0], overwrite=False)
                    part_bytes += sum([len(key) + len(record) for key, record in piece])
        return False

    def _write_changes(self, txn: lmdb.Transaction[bytes], grant: Grant) -> None:
        """Removals and small tables; then the sizes, which need as many small calls."""
        tables = self.environment.tables
        for keys in slices(self.buffer.removed, FLUSH_SLICE_REMOVALS):
            if self.reads_ahead:  # without holding the event loop up
                for key in keys:
                    txn.get(key, db=tables[KEY])
            with grant:
                for key in keys:
                    txn.delete(key, db=tables[KEY])
        for table, rows in self.buffer.tables.items():
            for changes in slices(rows.items()):
                with grant:
                    for key, value in changes:
                        if value is None:
                            txn.delete(key, db=tables[table])
                        else:
                            txn.put(key, value, db=tables[table])
        with grant:
            txn.delete(MARKER)
            self.size_in_use_bytes = self.environment.in_use_bytes(txn)


def slices(things: Iterable[T], size: int = FLUSH_SLICE_RECORDS) -> Iterator[list[T]]:
    iterator = iter(things)
    while piece := list(islice(iterator, size)):
        yield piece


def record_slices(pairs: Iterable[Pair], size: int = FLUSH_SLICE_RECORDS) -> Iterator[list[Pair]]:
    """Slices bounded in records and in bytes: a thousand large values are not 0.3 ms."""
    for piece in slices(pairs, size):
        if sum([len(record) for _, record in piece]) <= FLUSH_SLICE_BYTES:
            yield piece
            continue
        part: list[Pair] = []
        part_bytes = 0
        for pair in piece:
            part.append(pair)
            part_bytes += len(pair[1])
            if part_bytes >= FLUSH_SLICE_BYTES:
                yield part
                part, part_bytes = [], 0
        if part:
            yield part
