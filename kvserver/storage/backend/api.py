"""The interface of the backend for the rest of the server. There is no I/O in this module.
`LmdbBackend` implements it; tests and the simulator have a second implementation in memory.

Threads: the loop owns a `Backend` and calls every method of it. Only `Job.run` runs in the flush
thread, and it touches only what the job carries. A job goes: `begin_…` (loop) -> `run` (flush
thread) -> `finish_…` (loop). One job at a time: while one is under way, `begin_…` returns None.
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
"""For callers without an event loop: tests, tools, start and shutdown."""


class Marks(NamedTuple):
    """Position of the state, written in the same transaction as the changes up to it."""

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
    """How many pages had to come from the disk."""

    def run(self) -> None: ...


class Snapshot(Protocol):
    """A read-only view of one moment. Close it soon, because it keeps pages from being reused."""

    @property
    def marks(self) -> Marks: ...

    def items(self, table: str) -> Iterator[list[Pair]]:
        """The whole table, ascending, in slices of about a thousand pairs or a megabyte."""

    def close(self) -> None: ...


class Backend(Protocol):
    """The tables of one member."""

    # Records of the key table

    def append(self, revision_key: bytes, record: bytes) -> None:
        """Add a record. Its key must be higher than all keys before it."""

    def append_tombstones(self, tombstones: Sequence[Pair]) -> None:
        """Add very many records in constant time. Their revision keys ascend, and the sequence
        never changes. Scans and snapshots contain them; `get` need not find them."""

    def get(self, revision_key: bytes) -> bytes | None: ...

    def get_many(self, revision_keys: Sequence[bytes]) -> list[bytes]:
        """The records of these keys, in the same order. A missing one is a FatalError, because the
        index contains only keys of existing records."""

    def scan(self, first: bytes, last: bytes, limit: int, bytes_max: int = 0) -> list[Pair]:
        """At most `limit` records with first <= key < last, ascending. With `bytes_max`, the
        record that reaches this total size is the last one."""

    def scan_all(self) -> Iterator[list[Pair]]:
        """Every record, ascending, in pieces: for the rebuild of the index at start.
        The backend must not change in between."""

    reads_ahead: bool
    """Whether the database doesn't fit into memory: readers then announce what they read next, and
    continue when `begin_read_ahead` returns None or its job has run."""

    def set_reads_ahead(self, value: bool) -> None:
        """With True again, pages of records that were read ahead may have left the memory."""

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
        """The whole small table, ascending."""

    # Durability

    def commit_marks(self, consistent_index: int, term: int, conf_state: bytes) -> None:
        """All changes so far are the effects of entries up to this index. An empty conf_state
        doesn't change it. The flush writes the newest marks, so call it after each applied entry or
        batch and never between the changes of one entry and a `begin_flush`."""

    @property
    def marks(self) -> Marks:
        """The newest marks, durable or not."""

    @property
    def durable_index(self) -> int:
        """The consistent index after a crash at this moment."""

    @property
    def pending_records(self) -> int:
        """Number of changes that the next flush would write; changes of the marks don't count."""

    @property
    def pending_bytes(self) -> int:
        """Records that no flush has finished yet. A quota check may add them to `size_bytes`,
        which moves only with a flush."""

    def begin_flush(self) -> Job | None:
        """Start a new active buffer, and return a job that writes the previous one. None if nothing
        has changed, not even the marks, or if a job is in progress."""

    def finish_flush(self, job: Job) -> int:
        """Called after `run`: reads see the written state. Returns the durable consistent index."""

    def begin_defragment(self) -> Job | None:
        """A job that rewrites the file without its free pages. Flush first: buffered changes stay
        in the buffers. Until `finish_defragment`, `begin_flush` returns None."""

    def finish_defragment(self, job: Job) -> tuple[Defragmented, Job]:
        """Use the new file. The returned job closes the old one, and must also run in the flush
        thread."""

    # Views and sizes

    def open_snapshot(self) -> Snapshot: ...

    @property
    def size_bytes(self) -> int:
        """Allocated: what the quota counts (spec/storage.md §4.4). A plain cached number."""

    @property
    def size_in_use_bytes(self) -> int:
        """Allocated size without free pages: approximately the size after a defragmentation."""

    def close(self) -> None:
        """Close the file. Changes that were not flushed are lost, as in a crash."""


class FileBackend(Backend, Protocol):
    """A backend in a file, as a member's start and the installing of snapshots see it."""

    @property
    def removed_temporaries(self) -> tuple[str, ...]:
        """Temporary files of an earlier process that were removed when this was opened."""

    def adopt(self, path: str) -> Job:
        """Replace this database with the complete file at `path`, and drop all buffers. No job may
        be under way. Returns a job that closes the old file."""
