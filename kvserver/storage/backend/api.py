"""The interface of the backend for the rest of the server. There is no I/O in this module.
`LmdbBackend` implements it; tests and the simulator have a second implementation in memory.

Threads: the loop owns a `Backend` and calls every method of it. Only `Job.run` runs in the flush
thread, and it touches only what the job carries. The sequence for a job is `begin_…` (loop) ->
`run` (flush thread) -> `finish_…` (loop). Only one job runs at a time: while one is in progress,
`begin_…` returns None.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Final, NamedTuple, Protocol

Pair = tuple[bytes, bytes]
"""A key and its value, or a revision key and its record."""

Pause = AbstractContextManager[object]
"""A context manager around a slice of many small LMDB calls. In the flush thread, entering it
pauses the event loop, because py-lmdb releases the GIL around every call, and next to a busy loop
it takes a millisecond to get it back."""

NO_PAUSE: Final[Pause] = nullcontext()
"""A `Pause` that does nothing, for tests, tools, startup and shutdown, which have no event loop."""


class AppliedPosition(NamedTuple):
    """The position in the raft log that the stored state corresponds to. It is written in the same
    transaction as the changes up to it."""

    consistent_index: int = 0
    term: int = 0
    conf_state: bytes = b""
    """etcd's JSON of the raft ConfState; empty until the first configuration is applied."""


class Defragmented(NamedTuple):
    """The result of a defragmentation. `failure` is empty, or says why the old file was kept."""

    size_bytes_before: int
    size_bytes_after: int
    failure: str = ""


class Job(Protocol):
    """Work for the flush thread."""

    def run(self, pause: Pause) -> None:
        """Do the work. Raises FatalError if the member can't continue."""


class Span(NamedTuple):
    """The arguments of a `Backend.scan`."""

    first: bytes
    last: bytes
    limit: int


Upcoming = Sequence[bytes] | Span
"""Records that are read next: their revision keys, or the span of a scan."""


class ReadAheadJob(Protocol):
    """Reads records in any thread, so that the event loop finds their pages in memory."""

    page_faults: int
    """The number of pages that the job had to read from the disk."""

    def run(self) -> None: ...


class Snapshot(Protocol):
    """A read-only view of one moment. Close it soon, because it keeps pages from being reused."""

    @property
    def applied_position(self) -> AppliedPosition: ...

    def items(self, table: str) -> Iterator[list[Pair]]:
        """Yield all rows of a table in ascending order, in slices of about 1,000 pairs or 1 MB."""

    def close(self) -> None: ...


class Backend(Protocol):
    """The tables of one member."""

    # Records of the key table

    def append(self, revision_key: bytes, record: bytes) -> None:
        """Add a record. Its key must be higher than all keys before it."""

    def append_tombstones(self, tombstones: Sequence[Pair]) -> None:
        """Add a large batch of tombstones in constant time. Their revision keys must ascend, and
        the sequence must never change. Scans and snapshots contain them; `get` may not find
        them."""

    def get(self, revision_key: bytes) -> bytes | None: ...

    def get_many(self, revision_keys: Sequence[bytes]) -> list[bytes]:
        """The records of these keys, in the same order. A missing one is a FatalError, because the
        index contains only keys of existing records."""

    def scan(self, first: bytes, last: bytes, limit: int, bytes_max: int = 0) -> list[Pair]:
        """At most `limit` records with first <= key < last, ascending. With `bytes_max`, the
        record that reaches this total size is the last one."""

    def scan_all(self) -> Iterator[list[Pair]]:
        """Yield all records in ascending order and in slices, to rebuild the index at startup. The
        backend must not change during the iteration."""

    reads_ahead: bool
    """Whether reads need read-ahead, because the database doesn't fit into memory. Readers then
    call `begin_read_ahead`, and continue when it returns None or its job has run."""

    def set_reads_ahead(self, value: bool) -> None:
        """Turn read-ahead on or off. Every call clears the list of records known to be in
        memory."""

    def begin_read_ahead(self, upcoming: Upcoming) -> ReadAheadJob | None:
        """A job that reads these records; None if they are in memory."""

    def finish_read_ahead(self, job: ReadAheadJob) -> None: ...

    def remove_revisions(self, revision_keys: Sequence[bytes]) -> None:
        """Remove compacted records. `scan` no longer returns them; `get` may find them until the
        next flush has finished."""

    # Small tables (all but `key`)

    def put(self, table: str, key: bytes, value: bytes) -> None: ...

    def delete(self, table: str, key: bytes) -> None: ...

    def get_from(self, table: str, key: bytes) -> bytes | None: ...

    def items(self, table: str) -> list[Pair]:
        """Return all rows of a small table in ascending order."""

    # Durability

    def set_applied_position(self, consistent_index: int, term: int, conf_state: bytes) -> None:
        """Record that the changes so far are those of the entries up to `consistent_index`. An
        empty `conf_state` keeps the previous one. A flush writes the newest position, so call this
        after each applied entry or batch, before the next `begin_flush`."""

    @property
    def applied_position(self) -> AppliedPosition:
        """The newest applied position, which may not be flushed yet."""

    @property
    def durable_index(self) -> int:
        """The consistent index that is on disk and would survive a crash."""

    @property
    def pending_records(self) -> int:
        """Number of changes that the next flush would write; the applied position doesn't count."""

    @property
    def pending_bytes(self) -> int:
        """The size of the records that aren't flushed yet. A quota check may add it to
        `size_bytes`, which only changes with a flush."""

    def begin_flush(self) -> Job | None:
        """Start a new active buffer, and return a job that writes the previous one. None if nothing
        has changed, not even the applied position, or if a job is in progress."""

    def finish_flush(self, job: Job) -> int:
        """Finish a flush after its job has run, so that reads use the written state. Return the
        durable consistent index."""

    def begin_defragment(self) -> Job | None:
        """A job that rewrites the file without its free pages. Flush first: buffered changes stay
        in the buffers. Until `finish_defragment`, `begin_flush` returns None."""

    def finish_defragment(self, job: Job) -> tuple[Defragmented, Job]:
        """Switch to the defragmented file. Return the result, and a job for the flush thread that
        closes the old file."""

    # Views and sizes

    def open_snapshot(self) -> Snapshot: ...

    @property
    def size_bytes(self) -> int:
        """The allocated size, which counts against the quota (spec/storage.md §4.4). It is
        cached."""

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
        """Temporary files of an earlier process that were removed when this was opened."""

    def adopt(self, path: str) -> Job:
        """Replace this database with the complete file at `path`, and drop all buffers. No job may
        be under way. Returns a job that closes the old file."""
