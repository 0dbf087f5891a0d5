"""Scrubs the database: verifies all rows while the member runs, to find damage even in rows that no
request reads.

A *pass* reads all rows once, in short steps between which flushes continue. It checks each row's
CRC. It also compares each table's row count and sum of CRCs with the stored totals (checksums.py).

A pass holds no transaction between its steps, because that would keep LMDB from reusing pages. So
rows can change during a pass. The pass therefore copies the totals when it starts, and adjusts the
copy whenever a flush changes a row that the pass hasn't read yet. Revisions that are appended
meanwhile are left to the next pass."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import takewhile
from typing import Final

import lmdb

from kvserver.storage.backend.api import RecordRange
from kvserver.storage.backend.checksums import CHECKSUMS, Tally
from kvserver.storage.backend.environment import Environment
from kvserver.storage.backend.flush import Change
from kvserver.storage.backend.tables import KEY, TABLES
from kvserver.storage.backend.write_buffer import bounded_slices

STEP_BYTES: Final = 1024 * 1024


class Scrub:
    """One pass that verifies the checksums of all rows, in short steps. Used only on the event
    loop."""

    def __init__(
        self, environment: Environment, txn: lmdb.Transaction[bytes], step_rows: int
    ) -> None:
        self._step_rows = step_rows
        self.tables = list(TABLES)
        """The tables that aren't finished. The first one is being read."""
        self._expected = environment.totals.copy().tables
        self._found = Tally()
        self._last_verified_key = b""
        cursor = txn.cursor(environment.tables[KEY])
        self._last_record = cursor.key() if cursor.last() else b""

    def upcoming(self) -> RecordRange | None:
        """Return the records that the next step reads, if it reads the key table."""
        if self.tables[0] != KEY:
            return None
        return RecordRange(self._last_verified_key, self._last_record, self._step_rows)

    def step(self, environment: Environment, txn: lmdb.Transaction[bytes]) -> int:
        """Verify the next rows, and return their number. Raises `DamagedDatabase` if a row is
        damaged, or if a finished table doesn't match its totals."""
        table = self.tables[0]
        cursor = txn.cursor(environment.tables[table])
        has_rows = cursor.set_range(self._last_verified_key)
        if has_rows and cursor.key() == self._last_verified_key:
            has_rows = cursor.next()
        rows = cursor.iternext() if has_rows else iter(())
        if table == KEY:
            rows = takewhile(lambda row: row[0] <= self._last_record, rows)
        piece = next(bounded_slices(rows, self._step_rows, STEP_BYTES), [])
        if piece:
            CHECKSUMS[table].pairs(piece, self._last_verified_key)  # raises if a row is damaged
            self._found.add_rows(piece)
            self._last_verified_key = piece[-1][0]
        else:
            self._found.expect(self._expected[table], table)
            self.tables.pop(0)
            self._found = Tally()
            self._last_verified_key = b""
        return len(piece)

    def record_changes(self, changes: Iterable[Change]) -> None:
        """Adjust the expected totals for a flush's changes to rows that this pass will read."""
        for table, key, rows, digest in changes:
            is_read = table == self.tables[0] and key <= self._last_verified_key
            is_for_next_pass = table == KEY and key > self._last_record
            if not is_read and not is_for_next_pass:
                self._expected[table].add(rows, digest)
