"""`MemoryBackend`: the backend in dictionaries, for tests and the simulator.

It follows the rules of `api.Backend`, and `after_crash` returns what a crash would leave. It shares
no merging code with `LmdbBackend`, so that a comparison of the two finds mistakes in both.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence

from kvserver.errors import DamagedDatabase, FatalError
from kvserver.platform import failpoints
from kvserver.storage.backend.api import (
    AppliedPosition,
    BackendSnapshot,
    DefragmentResult,
    Job,
    Pair,
    Pause,
    ReadAheadJob,
    UpcomingRecords,
)
from kvserver.storage.backend.tables import (
    CONF_STATE,
    CONSISTENT_INDEX,
    KEY,
    META,
    SMALL_TABLES,
    TABLES,
    TERM,
)

SLICE_RECORDS = 1000
DEFRAGMENT_STEPS = 3
POSITION_KEYS = (CONSISTENT_INDEX, TERM, CONF_STATE)

Change = tuple[str, bytes, bytes | None]
Contents = dict[str, dict[bytes, bytes]]


def _small(table: str) -> str:
    """Return the name of a small table. Raise KeyError for any other table, as the real backend
    does."""
    if table not in SMALL_TABLES:
        raise KeyError(table)
    return table


def _apply(contents: Contents, changes: list[Change]) -> int:
    """Apply changes to `contents`, and return the growth in bytes."""
    grown = 0
    for table, key, value in changes:
        rows = contents[table]
        old = rows.pop(key, None) if value is None else rows.get(key)
        if old is not None:
            grown -= len(key) + len(old)
        if value is not None:
            rows[key] = value
            grown += len(key) + len(value)
    return grown


def _position_of(contents: Contents) -> AppliedPosition:
    meta = contents[META]
    return AppliedPosition(
        int.from_bytes(meta.get(CONSISTENT_INDEX, b"")),
        int.from_bytes(meta.get(TERM, b"")),
        meta.get(CONF_STATE, b""),
    )


class _FlushJob:
    """Writes changes to the durable contents."""

    def __init__(self, durable: Contents, changes: list[Change]) -> None:
        self._durable = durable
        self._changes = changes
        self.grown_bytes = 0
        self.has_run = False

    def run(self, pause: Pause) -> None:
        self.has_run = True
        failpoints.hit("beforeCommit")
        with pause:
            self.grown_bytes = _apply(self._durable, self._changes)
        failpoints.hit("afterCommit")


class _DefragmentJob:
    """Does nothing, because there are no free pages in memory."""

    def run(self, pause: Pause) -> None:
        failpoints.hit("defragBeforeCopy")
        failpoints.hit("defragBeforeRename")


class _IdleJob:
    """Does nothing, because there is no old file to close."""

    def run(self, pause: Pause) -> None:
        with pause:
            pass


class MemorySnapshot:
    """A snapshot that holds a copy of all tables."""

    def __init__(self, contents: Contents) -> None:
        self._contents = contents
        self.applied_position = _position_of(contents)

    def items(self, table: str) -> Iterator[list[Pair]]:
        pairs = sorted(self._contents[table].items())
        for first in range(0, len(pairs), SLICE_RECORDS):
            yield pairs[first : first + SLICE_RECORDS]

    def close(self) -> None:
        self._contents = {}


class MemoryBackend:
    """A `Backend` that keeps its tables in dictionaries. `_durable` is the simulated disk."""

    def __init__(self, durable: Contents | None = None) -> None:
        self.reads_ahead = False
        self._durable: Contents = durable if durable is not None else {t: {} for t in TABLES}
        self._now: Contents = {table: dict(rows) for table, rows in self._durable.items()}
        self._sorted_keys: list[bytes] = sorted(self._now[KEY])
        self._last_key = self._sorted_keys[-1] if self._sorted_keys else b""
        self._removed: set[bytes] = set()
        self._changes: list[Change] = []
        self._position_changed = False
        self._job: Job | None = None
        self._settled = self._steps = 0
        self._pending = 0
        self._active_bytes = 0
        self._flushing_bytes = 0
        self._size_bytes = sum(
            len(key) + len(value) for rows in self._durable.values() for key, value in rows.items()
        )

    @property
    def durable(self) -> Contents:
        """The contents of the simulated disk, from which another backend can be created."""
        return self._durable

    def after_crash(self) -> MemoryBackend:
        """Return the backend that a restarted process would find. It only has the flushes that have
        run."""
        return MemoryBackend({table: dict(rows) for table, rows in self._durable.items()})

    def set_reads_ahead(self, value: bool) -> None:
        self.reads_ahead = value

    def begin_read_ahead(self, upcoming: UpcomingRecords) -> None:
        """Return no job, because all records are in memory."""

    def finish_read_ahead(self, job: ReadAheadJob) -> None:
        raise AssertionError("there are no such jobs")

    def append(self, revision_key: bytes, record: bytes) -> None:
        if revision_key <= self._last_key:
            raise FatalError(f"revision {revision_key.hex()} was appended out of order")
        self._last_key = revision_key
        self._sorted_keys.append(revision_key)
        self._change(KEY, revision_key, record)

    def append_tombstones(self, tombstones: Sequence[Pair]) -> None:
        for revision_key, record in tombstones:
            self.append(revision_key, record)

    def get(self, revision_key: bytes) -> bytes | None:
        return self._now[KEY].get(revision_key)

    def get_many(self, revision_keys: Sequence[bytes]) -> list[bytes]:
        records = self._now[KEY]
        try:
            return [records[key] for key in revision_keys]
        except KeyError as missing:
            name = missing.args[0].hex()
            raise DamagedDatabase(f"record {name} is in the index but not in the backend") from None

    def scan(self, first: bytes, last: bytes, limit: int, bytes_max: int = 0) -> list[Pair]:
        records = self._now[KEY]
        pairs: list[Pair] = []
        size = 0
        for position in range(bisect_left(self._keys(), first), len(self._sorted_keys)):
            key = self._sorted_keys[position]
            if key >= last or len(pairs) >= limit or 0 < bytes_max <= size:
                break
            pairs.append((key, records[key]))
            size += len(records[key])
        return pairs

    def scan_all(self) -> Iterator[list[Pair]]:
        records = self._now[KEY]
        keys = self._keys()
        for first in range(0, len(keys), SLICE_RECORDS):
            yield [(key, records[key]) for key in keys[first : first + SLICE_RECORDS]]

    def remove_revisions(self, revision_keys: Sequence[bytes]) -> None:
        for key in revision_keys:
            if key in self._now[KEY]:
                self._removed.add(key)
            self._change(KEY, key, None)

    def put(self, table: str, key: bytes, value: bytes) -> None:
        self._change(_small(table), key, value)

    def delete(self, table: str, key: bytes) -> None:
        self._change(_small(table), key, None)

    def get_from(self, table: str, key: bytes) -> bytes | None:
        return self._now[_small(table)].get(key)

    def items(self, table: str) -> list[Pair]:
        return sorted(self._now[_small(table)].items())

    def set_applied_position(self, consistent_index: int, term: int, conf_state: bytes) -> None:
        new = {CONSISTENT_INDEX: consistent_index.to_bytes(8), TERM: term.to_bytes(8)}
        if conf_state:
            new[CONF_STATE] = conf_state
        self._now[META].update(new)
        self._position_changed = True

    @property
    def applied_position(self) -> AppliedPosition:
        return _position_of(self._now)

    @property
    def durable_index(self) -> int:
        return _position_of(self._durable).consistent_index if self._job is None else self._settled

    @property
    def pending_records(self) -> int:
        return self._pending

    @property
    def pending_bytes(self) -> int:
        return self._active_bytes + self._flushing_bytes

    def begin_flush(self) -> Job | None:
        if self._job is not None or not (self._changes or self._position_changed):
            return None
        self._settled = self.durable_index
        meta = self._now[META]
        position: list[Change] = [(META, key, meta[key]) for key in POSITION_KEYS if key in meta]
        self._job = _FlushJob(self._durable, [*self._changes, *position])
        self._changes = []
        self._pending = 0
        self._flushing_bytes, self._active_bytes = self._active_bytes, 0
        self._position_changed = False
        return self._job

    def finish_flush(self, job: Job) -> int:
        assert job is self._job and isinstance(job, _FlushJob)
        self._job = None
        self._flushing_bytes = 0
        self._size_bytes += job.grown_bytes
        return self.durable_index

    def begin_defragment(self) -> Job | None:
        if self._job is not None:
            return None
        self._settled = self.durable_index
        self._job = _DefragmentJob()
        return self._job

    def finish_defragment(self, job: Job) -> tuple[DefragmentResult, Job]:
        assert job is self._job
        self._job = None
        self._steps += 1
        is_finished = self._steps % DEFRAGMENT_STEPS == 0
        return DefragmentResult(self.size_bytes, self.size_bytes, "", is_finished), _IdleJob()

    def check(self, path: str) -> None:
        """Do nothing, because there are no files."""

    def raise_if_damaged(self) -> None:
        """Do nothing, because memory isn't damaged."""

    def open_snapshot(self) -> BackendSnapshot:
        return MemorySnapshot({table: dict(rows) for table, rows in self._now.items()})

    @property
    def size_bytes(self) -> int:
        return self._size_bytes

    @property
    def size_in_use_bytes(self) -> int:
        return self.size_bytes

    def close(self) -> None:
        self._now = {table: {} for table in TABLES}

    def _change(self, table: str, key: bytes, value: bytes | None) -> None:
        if value is None:
            self._now[table].pop(key, None)
        else:
            self._now[table][key] = value
            if table == KEY:
                self._active_bytes += len(value)
        self._changes.append((table, key, value))
        self._pending += 1

    def _keys(self) -> list[bytes]:
        """The live revision keys in ascending order; removed ones are dropped at the next read."""
        if self._removed:
            self._sorted_keys = [key for key in self._sorted_keys if key not in self._removed]
            self._removed = set()
        return self._sorted_keys
