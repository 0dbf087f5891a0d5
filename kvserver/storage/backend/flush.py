"""Writes buffered changes and the applied raft index to LMDB, in one transaction (spec/storage.md
§4.2).

This code runs in the flush thread. Each LMDB call releases the GIL, and getting it back from a busy
event loop takes about a millisecond. So the event loop pauses briefly while the thread makes a
batch of small calls. The commit is one long call and needs no pause.

The transaction also updates the *totals*, which reveal lost writes: each table's number of rows and
the sum of their CRCs (its *digest*)."""

from __future__ import annotations

import lmdb

from kvserver.limits import (
    FLUSH_SLICE_BYTES,
    FLUSH_SLICE_RECORDS,
    FLUSH_SLICE_REMOVALS,
)
from kvserver.platform import failpoints
from kvserver.storage.backend.api import Pair, Pause
from kvserver.storage.backend.checksums import CHECKSUMS, TOTALS, crc_of, damaged, number_of
from kvserver.storage.backend.environment import Environment, lmdb_errors
from kvserver.storage.backend.tables import KEY
from kvserver.storage.backend.write_buffer import WriteBuffer, bounded_slices, slices

Change = tuple[str, bytes, int, int]
"""A change of a row, as (table, key, difference in the table's row count, difference in the table's
sum of CRCs)."""


class FlushJob:
    """Writes the changes of one write buffer to the LMDB file, in one transaction."""

    def __init__(
        self,
        environment: Environment,
        buffer: WriteBuffer,
        tombstones_per_pause: int,
        reads_ahead: bool = False,
    ) -> None:
        """During each pause of the event loop, the job writes up to `FLUSH_SLICE_RECORDS` records.
        If the buffer has the tombstones of a large deletion, the limit is `tombstones_per_pause`.

        With `reads_ahead`, records are loaded from disk before the job deletes them."""
        self.environment = environment
        self.reads_ahead = reads_ahead
        self.buffer = buffer
        self.totals = environment.totals.copy()
        self.changes: list[Change] = []
        """All changes except the appended records."""
        self.size_bytes = 0
        self.size_in_use_bytes = 0
        self.is_durable = False
        self._slice_tombstones = tombstones_per_pause

    def run(self, pause: Pause) -> None:
        with lmdb_errors("the flush of the backend failed", self.environment.path):
            with self.environment.lmdb.begin(write=True) as txn:
                self._write_records(txn, pause)
                self._write_changes(txn, pause)
                failpoints.hit("beforeCommit")
            self.size_bytes = self.environment.allocated_bytes()
        self.is_durable = True
        failpoints.hit("afterCommit")

    def _write_records(self, txn: lmdb.Transaction[bytes], pause: Pause) -> None:
        cursor = txn.cursor(self.environment.tables[KEY])
        size = self._slice_tombstones if self.buffer.tombstones else FLUSH_SLICE_RECORDS
        pieces = bounded_slices(self.buffer.pairs(), size, FLUSH_SLICE_BYTES)
        while True:
            with pause:
                piece = next(pieces, None)
                if piece is None:
                    return
                _, added = cursor.putmulti(self._seal_records(piece), append=True)
                if added != len(piece):
                    raise damaged(
                        f"it already has a record at or above {piece[0][0].hex()}, so its file and "
                        "the log do not belong together"
                    )

    def _seal_records(self, records: list[Pair]) -> list[Pair]:
        """Return `records` with a sequence number and a CRC after each value. Update the totals."""
        checksum = CHECKSUMS[KEY]
        number = self.totals.appended
        digest = 0
        sealed: list[Pair] = []
        for key, record in records:
            number += 1
            stored = checksum.seal(key, record, number)
            digest += crc_of(stored)
            sealed.append((key, stored))
        self.totals.appended = number
        self.totals.tables[KEY].add(len(sealed), digest)
        return sealed

    def _write_changes(self, txn: lmdb.Transaction[bytes], pause: Pause) -> None:
        """Delete compacted records from the key table, write the other tables' changes and the
        totals, and measure the database's size."""
        tables = self.environment.tables
        for keys in slices(self.buffer.removed, FLUSH_SLICE_REMOVALS):
            if self.reads_ahead:  # load the pages without pausing the event loop
                for key in keys:
                    txn.get(key, db=tables[KEY])
            with pause:
                for key in keys:
                    self._write_row(txn, KEY, key, None)
        for table, rows in self.buffer.tables.items():
            for changes in slices(rows.items(), FLUSH_SLICE_RECORDS):
                with pause:
                    for key, value in changes:
                        self._write_row(txn, table, key, value)
        with pause:
            txn.put(TOTALS, self.totals.encode())
            self.size_in_use_bytes = self.environment.in_use_bytes(txn)

    def _write_row(
        self, txn: lmdb.Transaction[bytes], table: str, key: bytes, value: bytes | None
    ) -> None:
        """Replace a row, or delete it if `value` is None, and update the totals."""
        handle = self.environment.tables[table]
        checksum = CHECKSUMS[table]
        if value is None:
            old = txn.pop(key, db=handle)
            rows_change = 0
            digest_change = 0
        else:
            new = checksum.seal(key, value)
            old = txn.replace(key, new, db=handle)
            rows_change = 1
            digest_change = crc_of(new)
        if old is not None:
            checksum.value(key, old)  # raises if the old row is damaged
            rows_change -= 1
            digest_change -= crc_of(old)
            self.totals.removed = max(self.totals.removed, number_of(old))
        self.totals.tables[table].add(rows_change, digest_change)
        self.changes.append((table, key, rows_change, digest_change))
