"""The interface of the backend, which is a member's database. `LmdbBackend` implements the
interface, and tests have a second implementation in memory.

The *key table* has a *record*, an encoded KeyValue, for each change of a key. The record is stored
under its *revision key*, which sorts by revision. All other tables, such as those for leases and
users, are the *small tables*.

Only the event loop calls a `Backend`. Slow work is a `Job`: a `begin_…` method creates the job, the
flush thread runs it, and a `finish_…` method completes it on the event loop. Only one job runs at a
time: while one is in progress, `begin_…` returns None.

Every read verifies checksums, and raises `DamagedDatabase` instead of returning wrong data."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Final, NamedTuple, Protocol

Pair = tuple[bytes, bytes]
"""A table row as (key, value). In the key table: (revision key, encoded KeyValue)."""

Pause = AbstractContextManager[object]
"""A context manager that pauses the event loop while the flush thread makes many small LMDB calls.
Each call releases the GIL. Without the pause, the thread would wait a millisecond after each call
to get the GIL back from a busy event loop."""

NO_PAUSE: Final[Pause] = nullcontext()
"""A `Pause` that does nothing, for tests, tools, startup and shutdown, which have no event loop."""


class AppliedPosition(NamedTuple):
    """The last raft entry that was applied to the stored data. The position and the data are
    written in one transaction."""

    consistent_index: int = 0
    term: int = 0
    conf_state: bytes = b""
    """etcd's JSON of the raft ConfState; empty until the first configuration is applied."""


class DefragmentResult(NamedTuple):
    """The result of one step of a defragmentation.

    If the defragmentation failed, `failure` gives the reason, and the old file stays in use. Until
    the last step, `size_bytes_after` is the size of the incomplete copy."""

    size_bytes_before: int
    size_bytes_after: int
    failure: str = ""
    is_finished: bool = True


class Job(Protocol):
    """A slow database operation, such as a flush, that runs in the flush thread. It may only use
    its own data, not the `Backend`."""

    def run(self, pause: Pause) -> None:
        """Run the database operation. Raises FatalError if the member can't continue."""


class RecordRange(NamedTuple):
    """A range of records to read, given as the arguments of `Backend.scan`."""

    first: bytes
    last: bytes
    limit: int


UpcomingRecords = Sequence[bytes] | RecordRange
"""The records that a reader needs next: a list of revision keys, or a key range."""


class ReadAheadJob(Protocol):
    """Reads records in any thread, so that the event loop finds their pages in memory."""

    page_faults: int
    """The number of pages that the job had to read from the disk."""

    def run(self) -> None: ...


class BackendSnapshot(Protocol):
    """A read-only view of the database at one moment. While it is open, the file may grow."""

    @property
    def applied_position(self) -> AppliedPosition: ...

    def items(self, table: str) -> Iterator[list[Pair]]:
        """Yield all rows of a table in ascending order, in lists of about 1,000 rows or 1 MB."""

    def close(self) -> None: ...


class Backend(Protocol):
    """The interface of a member's database: MVCC records, and small tables such as leases."""

    # Records of the key table

    def append(self, revision_key: bytes, record: bytes) -> None:
        """Add an MVCC record. Raises `FatalError` unless `revision_key` is higher than all stored
        revision keys."""

    def append_tombstones(self, tombstones: Sequence[Pair]) -> None:
        """Add the tombstones of a large deletion, without copying the sequence. Their revision keys
        must ascend, and the caller must not modify the sequence later. Until they are flushed,
        `scan` finds the tombstones but `get` doesn't."""

    def get(self, revision_key: bytes) -> bytes | None: ...

    def get_many(self, revision_keys: Sequence[bytes]) -> list[bytes]:
        """Return the MVCC records for these revision keys, in the same order. Raises
        `DamagedDatabase` if a record is missing."""

    def scan(self, first: bytes, last: bytes, limit: int, bytes_max: int = 0) -> list[Pair]:
        """Return at most `limit` records with first <= key < last, in ascending order. The list
        ends early once its total size reaches `bytes_max`; 0 means no size limit."""

    def scan_all(self) -> Iterator[list[Pair]]:
        """Yield all MVCC records in ascending order, a list at a time, to rebuild the key index at
        startup. The backend must not change during the iteration."""

    reads_ahead: bool
    """Whether records must be loaded by another thread before the event loop reads them
    (`begin_read_ahead`). This is needed when the database doesn't fit into memory."""

    def set_reads_ahead(self, value: bool) -> None:
        """Set `reads_ahead`, and forget which records are known to be in memory."""

    def begin_read_ahead(self, upcoming: UpcomingRecords) -> ReadAheadJob | None:
        """Return a job that loads the records from disk, or None if they are already in memory."""

    def finish_read_ahead(self, job: ReadAheadJob) -> None: ...

    def remove_revisions(self, revision_keys: Sequence[bytes]) -> None:
        """Remove compacted records. `scan` stops returning them at once. `get` might still return
        them until the next flush has finished."""

    # Small tables (all but `key`)

    def put(self, table: str, key: bytes, value: bytes) -> None: ...

    def delete(self, table: str, key: bytes) -> None: ...

    def get_from(self, table: str, key: bytes) -> bytes | None: ...

    def items(self, table: str) -> list[Pair]:
        """Return all rows of a small table in ascending order."""

    # Durability

    def set_applied_position(self, consistent_index: int, term: int, conf_state: bytes) -> None:
        """Record that the raft entries up to `consistent_index` are applied. An empty `conf_state`
        keeps the previous configuration. Call this after applying entries and before the next
        `begin_flush`."""

    @property
    def applied_position(self) -> AppliedPosition:
        """Return the position of the last applied raft entry, even if it isn't flushed yet."""

    @property
    def durable_index(self) -> int:
        """Return the index of the last raft entry whose changes are flushed to disk."""

    @property
    def pending_records(self) -> int:
        """Return the number of buffered row changes that the next flush would write."""

    @property
    def pending_bytes(self) -> int:
        """Return the size of the records that aren't flushed yet. `size_bytes` excludes them."""

    def begin_flush(self) -> Job | None:
        """Return a job that writes the buffered changes to disk. Return None if there is nothing to
        write, or if another job is in progress. Raises `DamagedDatabase` if an earlier read found
        damage."""

    def finish_flush(self, job: Job) -> int:
        """Complete a flush on the event loop after `job` has run. Return the index of the last raft
        entry whose changes are now on disk."""

    def begin_defragment(self) -> Job | None:
        """Return a job for the next step of rewriting the database file without its free pages.
        It doesn't write buffered changes; flushes may run between the steps."""

    def finish_defragment(self, job: Job) -> tuple[DefragmentResult, Job]:
        """Complete a defragmentation step. After the last step, switch to the new file. Return the
        step's result, and a job for the flush thread that closes the old file."""

    # Views and sizes

    def open_snapshot(self) -> BackendSnapshot: ...

    @property
    def size_bytes(self) -> int:
        """Return the cached size of the database, including free pages. This size counts against
        the quota (spec/storage.md §4.4)."""

    @property
    def size_in_use_bytes(self) -> int:
        """Allocated size without free pages: approximately the size after a defragmentation."""

    def close(self) -> None:
        """Close the file. Changes that were not flushed are lost, as in a crash."""


class FileBackend(Backend, Protocol):
    """A `Backend` that is stored in a file, with the operations for startup and snapshot
    installation."""

    @property
    def removed_temporaries(self) -> tuple[str, ...]:
        """The leftover temporary files that were deleted when this database was opened."""

    def check(self, path: str) -> None:
        """Check all of the database file at `path`. Raises `DamagedDatabase` if it is damaged, and
        another `FatalError` if it can't be read."""

    def adopt(self, path: str) -> Job:
        """Replace this database with the database file at `path`, and drop all unflushed changes.
        Return a job that closes the old file.

        Don't call this while a job runs. The new file isn't checked for damage, so pass only a file
        that this process has written or checked. Raises `FatalError` if the file can't be opened or
        renamed."""

    def raise_if_damaged(self) -> None:
        """Raise `DamagedDatabase` if an earlier read has found damage."""

    def scrub(self) -> tuple[int, bool]:
        """Verify the checksums of the next few rows, which takes about a millisecond. Return
        (number of rows verified, whether the pass over all rows is complete). Raises
        `DamagedDatabase` if a row is damaged or missing."""

    def scrub_upcoming(self) -> RecordRange | None:
        """Return the records that the next `scrub` reads, if they are known."""
