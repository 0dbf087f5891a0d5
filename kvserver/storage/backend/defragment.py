"""Defragments the database: rewrites its file without free pages while requests continue.

The flush thread copies the rows to a new file in steps. Between the steps, flushes still write to
the old file. Each step uses a new read transaction, because a long one would make the old file
grow. A step first updates the copied rows that have changed since the previous step.

The key table is copied last, and new records are only added at its end. So the copy is complete
when a step reaches the last record. That step renames the copy over the old file. Then the event
loop switches to the new file, and the flush thread unmaps the old file.

The rows' checksums and the tables' *totals* (row counts and sums of checksums) are copied, not
computed again. So a damaged row can still be detected in the new file.

A crash before the rename leaves the old file and a copy that the next start deletes. A crash after
it leaves the new file, which has the same content.
"""

from __future__ import annotations

import lmdb

from kvserver.errors import DamagedDatabase, FatalError
from kvserver.limits import (
    FLUSH_SLICE_BYTES,
    FLUSH_SLICE_RECORDS,
    WAL_SEGMENT_BYTES,
)
from kvserver.platform import failpoints
from kvserver.storage.backend.api import Pause
from kvserver.storage.backend.checksums import TOTALS, damaged, decode_totals
from kvserver.storage.backend.environment import (
    DAMAGE_ERRORS,
    FULL_DISK_BYTES,
    Environment,
    discard,
    lmdb_errors,
    rename_over,
    temporary_path,
    write_failure,
)
from kvserver.storage.backend.flush import FlushJob
from kvserver.storage.backend.tables import KEY, SMALL_TABLES
from kvserver.storage.backend.write_buffer import bounded_slices, slices
from kvserver.storage.filesystem import RealFileSystem

RESERVE_BYTES = WAL_SEGMENT_BYTES + FULL_DISK_BYTES
"""The disk space that a defragmentation leaves free if its copy may not fit. The member needs this
space, because a write that fails on a full disk stops the member."""
CATCH_UP_FACTOR = 1.5
"""How many bytes a step copies for each new byte. Under any load, the copy then ends when the
data has about tripled, or sooner. A higher factor would take more of a busy disk from the WAL."""


class DefragmentJob:
    """Makes a compact copy of an LMDB file. Each call of `run` does one step. The flush thread owns
    the job during a step, and the event loop owns it between steps.

    On success, `replacement` is the new file. If copying fails, e.g. on a full disk, `failure`
    gives the reason, and the member continues with the old file. An error while the files are being
    swapped stops the member."""

    def __init__(
        self, environment: Environment, map_size_bytes: int, number: int, step_bytes: int
    ) -> None:
        self.environment = environment
        self.replacement: Environment | None = None
        self.size_bytes = 0
        self.size_in_use_bytes = 0
        self.failure = ""
        self._map_size_bytes = map_size_bytes
        self._step_bytes = step_bytes
        self._temporary = temporary_path(environment.path, number)
        self._copy: Environment | None = None
        self._remaining_tables = [*SMALL_TABLES, KEY]
        """The tables that aren't complete. The first one is copied up to the key `_last_key`."""
        self._last_key = b""
        self._outdated_rows: list[tuple[str, bytes]] = []
        self._appended_bytes = 0

    def record_changes(self, flush: FlushJob) -> None:
        """Remember which copied rows a flush has changed, so that the next step copies them
        again."""
        self._appended_bytes += flush.buffer.record_bytes
        for table, key, _, _ in flush.changes:
            if self._is_copied(table, key):
                self._outdated_rows.append((table, key))

    def _is_copied(self, table: str, key: bytes) -> bool:
        if table not in self._remaining_tables:
            return True
        return table == self._remaining_tables[0] and key <= self._last_key

    def run(self, pause: Pause) -> None:
        """Do one step. Raises `FatalError` if the old file is damaged or the rename fails."""
        with self.environment.reading():
            try:
                copy = self._step(pause)
            except (lmdb.Error, OSError, FatalError) as error:
                self.failure = write_failure(error, self._temporary)
                self.discard()
                if isinstance(error, (DamagedDatabase, *DAMAGE_ERRORS)):
                    raise
                return
        if not self._remaining_tables:
            with lmdb_errors("the defragmentation failed"):
                failpoints.hit("defragBeforeRename")
                rename_over(self._temporary, self.environment.path)
            copy.path = self.environment.path
            copy.totals = self.environment.totals
            self.replacement = copy

    def discard(self) -> None:
        """Close the copy, and delete it unless it has replaced the old file."""
        if self._copy is not None:
            self._copy.close()
        discard(self._temporary)

    def _step(self, pause: Pause) -> Environment:
        """Copy the next rows and commit them. A step copies more bytes than were appended since the
        last step. Otherwise the copy would never catch up with a busy member."""
        budget_bytes = self._step_bytes + int(CATCH_UP_FACTOR * self._appended_bytes)
        if self._copy is None:
            failpoints.hit("defragBeforeCopy")
            self._copy = Environment(self._temporary, self._map_size_bytes)
        elif RealFileSystem().free_bytes(self._temporary) < self._needed_disk_bytes(budget_bytes):
            raise OSError(
                f"no space left on the disk of {self._temporary} for both the defragmented copy "
                "and new writes; free some space and try again"
            )
        copy = self._copy
        with self.environment.lmdb.begin() as old, copy.lmdb.begin(write=True) as new:
            self._update_outdated_rows(old, new, copy, pause)
            while self._remaining_tables and budget_bytes > 0:
                with pause:
                    budget_bytes -= self._copy_slice(
                        old, new, copy, min(budget_bytes, FLUSH_SLICE_BYTES)
                    )
            if not self._remaining_tables:
                with pause:
                    self._complete(old, new, copy)
        self._appended_bytes = 0
        self.size_bytes = copy.allocated_bytes()
        return copy

    def _needed_disk_bytes(self, budget_bytes: int) -> int:
        """Return the free disk space that is required to copy another `budget_bytes`.

        A step normally leaves `RESERVE_BYTES` free. A smaller reserve is enough if all remaining
        rows fit, so that a nearly full disk can still be defragmented."""
        with self.environment.begin_read() as txn:
            uncopied_bytes = max(self.environment.in_use_bytes(txn) - self.size_bytes, budget_bytes)
        return min(2 * budget_bytes + RESERVE_BYTES, uncopied_bytes + FULL_DISK_BYTES)

    def _update_outdated_rows(
        self,
        old: lmdb.Transaction[bytes],
        new: lmdb.Transaction[bytes],
        copy: Environment,
        pause: Pause,
    ) -> None:
        for rows in slices(self._outdated_rows, FLUSH_SLICE_RECORDS):
            with pause:
                for table, key in rows:
                    stored = old.get(key, db=self.environment.tables[table])
                    if stored is None:
                        new.delete(key, db=copy.tables[table])
                    else:
                        new.put(key, stored, db=copy.tables[table])
        self._outdated_rows = []

    def _copy_slice(
        self,
        old: lmdb.Transaction[bytes],
        new: lmdb.Transaction[bytes],
        copy: Environment,
        bytes_max: int,
    ) -> int:
        """Copy the next rows of the first incomplete table, and return the size of their values."""
        while self._remaining_tables:
            table = self._remaining_tables[0]
            cursor = old.cursor(self.environment.tables[table])
            has_more = cursor.set_range(self._last_key) if self._last_key else cursor.first()
            if has_more and cursor.key() == self._last_key:
                has_more = cursor.next()
            if has_more:
                rows = next(bounded_slices(cursor.iternext(), FLUSH_SLICE_RECORDS, bytes_max))
                _, added = new.cursor(copy.tables[table]).putmulti(rows, append=True)
                if added != len(rows):
                    raise damaged(f"the rows of table {table} are out of order")
                self._last_key = rows[-1][0]
                return sum([len(stored) for _, stored in rows])
            self._remaining_tables = self._remaining_tables[1:]
            self._last_key = b""
        return 0

    def _complete(
        self, old: lmdb.Transaction[bytes], new: lmdb.Transaction[bytes], copy: Environment
    ) -> None:
        """Check that the copy has all rows, and store the totals in it. Raises `DamagedDatabase` if
        the old file doesn't match the totals of the last flush."""
        totals = self.environment.totals
        if decode_totals(old.get(TOTALS) or b"") != totals:
            raise damaged(
                "the defragmentation found outdated totals (row counts and checksums of the tables)"
            )
        for table, handle in copy.tables.items():
            copied = new.stat(handle)["entries"]
            written = totals.tables[table].rows
            if copied != written:
                raise damaged(f"table {table} has {copied} rows instead of {written}")
        new.put(TOTALS, totals.encode())
        self.size_in_use_bytes = copy.in_use_bytes(new)


class CloseJob:
    """Closes a replaced LMDB file in the flush thread, because unmapping a file is slow. If a
    defragmentation of that file is unfinished, the job also deletes the incomplete copy."""

    def __init__(self, environment: Environment | None, copy: DefragmentJob | None = None) -> None:
        self._environment = environment
        self._copy = copy

    def run(self, pause: Pause) -> None:
        if self._copy is not None:
            self._copy.discard()
        if self._environment is not None:
            self._environment.close()
