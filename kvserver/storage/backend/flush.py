"""Writes buffered changes and the applied raft index to LMDB, in one transaction (spec/storage.md
§4.2).

This code runs in the flush thread. Each LMDB call releases the GIL, and getting it back from a busy
event loop takes about a millisecond. So the event loop pauses briefly while the thread makes a
batch of small calls. The commit is one long call and needs no pause."""

from __future__ import annotations

import lmdb

from kvserver.errors import FatalError
from kvserver.limits import (
    FLUSH_SLICE_BYTES,
    FLUSH_SLICE_RECORDS,
    FLUSH_SLICE_REMOVALS,
    FLUSH_SLICE_TOMBSTONES,
)
from kvserver.platform import failpoints
from kvserver.storage.backend.api import Pause
from kvserver.storage.backend.environment import Environment, lmdb_errors
from kvserver.storage.backend.tables import KEY
from kvserver.storage.backend.write_buffer import WriteBuffer, bounded_slices, slices


class FlushJob:
    """Writes the changes of one write buffer to the LMDB file, in one transaction."""

    def __init__(
        self, environment: Environment, buffer: WriteBuffer, reads_ahead: bool = False
    ) -> None:
        """With `reads_ahead`, records are loaded from disk before the job deletes them."""
        self.environment = environment
        self.reads_ahead = reads_ahead
        self.buffer = buffer
        self.size_bytes = 0
        self.size_in_use_bytes = 0
        self.is_durable = False

    def run(self, pause: Pause) -> None:
        with lmdb_errors("the flush of the backend failed"):
            with self.environment.lmdb.begin(write=True) as txn:
                self._write_records(txn, pause)
                self._write_changes(txn, pause)
                failpoints.hit("beforeCommit")
            self.size_bytes = self.environment.allocated_bytes()
        self.is_durable = True
        failpoints.hit("afterCommit")

    def _write_records(self, txn: lmdb.Transaction[bytes], pause: Pause) -> None:
        cursor = txn.cursor(self.environment.tables[KEY])
        size = FLUSH_SLICE_TOMBSTONES if self.buffer.tombstones else FLUSH_SLICE_RECORDS
        pieces = bounded_slices(self.buffer.pairs(), size, FLUSH_SLICE_BYTES)
        while True:
            with pause:
                piece = next(pieces, None)
                if piece is None:
                    return
                _, added = cursor.putmulti(piece, append=True)
                if added != len(piece):
                    raise FatalError(
                        "the flush of the backend failed: it already has a record at or above "
                        f"{piece[0][0].hex()}. Its file and the log do not belong together."
                    )

    def _write_changes(self, txn: lmdb.Transaction[bytes], pause: Pause) -> None:
        """Delete compacted records, update all tables but the key table, and measure the size."""
        tables = self.environment.tables
        for keys in slices(self.buffer.removed, FLUSH_SLICE_REMOVALS):
            if self.reads_ahead:  # load the pages without pausing the event loop
                for key in keys:
                    txn.get(key, db=tables[KEY])
            with pause:
                for key in keys:
                    txn.delete(key, db=tables[KEY])
        for table, rows in self.buffer.tables.items():
            for changes in slices(rows.items(), FLUSH_SLICE_RECORDS):
                with pause:
                    for key, value in changes:
                        if value is None:
                            txn.delete(key, db=tables[table])
                        else:
                            txn.put(key, value, db=tables[table])
        with pause:
            self.size_in_use_bytes = self.environment.in_use_bytes(txn)
