"""A read-only view of the database at one moment, for hashes and backups.

The view holds an LMDB read transaction, which keeps LMDB from reusing freed pages. So the file
grows with every write until the view is closed (spec/storage.md §4.2)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final

import lmdb

from kvserver.limits import FLUSH_SLICE_BYTES, FLUSH_SLICE_RECORDS
from kvserver.storage.backend.api import AppliedPosition, Pair
from kvserver.storage.backend.checksums import Totals, checked_table
from kvserver.storage.backend.environment import Environment
from kvserver.storage.backend.long_names import NAMED_TABLES, full_names
from kvserver.storage.backend.tables import KEY
from kvserver.storage.backend.write_buffer import (
    WriteBuffer,
    bounded_slices,
    record_slices,
    row_slices,
)

CHECKED_ROWS: Final = 100
CHECKED_BYTES: Final = 128 * 1024
"""The number and size of the rows that are verified together. They stay in the CPU cache."""


def stored_rows(
    environment: Environment, txn: lmdb.Transaction[bytes], table: str, totals: Totals
) -> Iterator[Pair]:
    """Verify and yield all rows of a table in the file. Raises `DamagedDatabase` if a row is
    damaged, or if the table doesn't match `totals`."""
    rows = txn.cursor(environment.tables[table]).iternext()
    pieces = bounded_slices(rows, CHECKED_ROWS, CHECKED_BYTES)
    return chain.from_iterable(checked_table(pieces, table, totals))


class LmdbSnapshot:
    """A read-only view of the database at one moment, including unflushed changes.

    `layers` holds the unflushed changes, oldest first. `totals` summarizes the rows that `txn` must
    contain, and is used to detect damage.

    The event loop opens and closes the view. The flush thread may read the view while the loop
    pauses to let that thread have the GIL."""

    def __init__(
        self,
        environment: Environment,
        txn: lmdb.Transaction[bytes],
        totals: Totals,
        layers: Sequence[WriteBuffer],
        applied_position: AppliedPosition,
    ) -> None:
        self.applied_position = applied_position
        self._environment = environment
        self._layers = layers
        self._txn = txn
        self._totals = totals
        self._is_open = True
        environment.snapshots += 1

    def items(self, table: str) -> Iterator[list[Pair]]:
        assert self._is_open, "the snapshot is closed"
        with self._environment.reading():
            stored = stored_rows(self._environment, self._txn, table, self._totals)
            if table == KEY:
                yield from record_slices(
                    stored, self._layers, FLUSH_SLICE_RECORDS, FLUSH_SLICE_BYTES
                )
            else:
                pieces = row_slices(stored, self._layers, table, FLUSH_SLICE_RECORDS)
                yield from full_names(pieces) if table in NAMED_TABLES else pieces

    def close(self) -> None:
        """Close the snapshot. Can be called more than once."""
        if not self._is_open:
            return
        self._is_open = False
        self._txn.abort()
        self._environment.release()
