"""Holds the database changes since the last flush in memory.

The event loop fills the *active* buffer. `begin_flush` replaces it with a new buffer. The old one
no longer changes, so the flush thread can read it without a lock.

A *record* is one change of a key, stored under its *revision key*. Revision keys always ascend. So
a scan needs no sorting: it reads LMDB, then the buffer being flushed, then the active buffer.

The `…slices` functions split rows into short lists, so that callers can work in small steps.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from itertools import islice
from typing import Any, Final, TypeVar

from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.tables import CONF_STATE, CONSISTENT_INDEX, META, SMALL_TABLES, TERM

T = TypeVar("T")
AnyPair = tuple[bytes, ...]
"""A `Pair` that compiled code passes on as it is. It would build each `Pair` again."""
_POSITION_KEYS: Final[tuple[bytes, ...]] = (CONSISTENT_INDEX, TERM, CONF_STATE)


class WriteBuffer:
    """The database changes that the next flush writes. For speed, the backend updates `records` and
    `record_bytes` directly."""

    __slots__ = ("_sorted_keys", "record_bytes", "records", "removed", "tables", "tombstones")

    def __init__(self) -> None:
        self.records: dict[bytes, bytes] = {}
        self.record_bytes = 0
        self.tombstones: list[Sequence[Pair]] = []
        """The records that mark keys as deleted, as one sequence for each deletion of many keys.
        These tombstones are not in `records`."""
        self.removed: dict[bytes, None] = {}
        """The revision keys of compacted records that the flush must delete from LMDB."""
        self.tables: dict[str, dict[bytes, bytes | None]] = {table: {} for table in SMALL_TABLES}
        """The changed rows of every table except the table of records, for example of the leases.
        A value of None marks a deleted row."""
        self._sorted_keys: list[bytes] = []

    @property
    def is_empty(self) -> bool:
        return not (self.records or self.tombstones or self.removed or any(self.tables.values()))

    @property
    def pending_records(self) -> int:
        """Return the number of buffered row changes, not counting the applied raft position."""
        meta = self.tables[META]
        rows = sum(map(len, self.tables.values()))
        for key in _POSITION_KEYS:
            if key in meta:
                rows -= 1
        for run in self.tombstones:
            rows += len(run)
        return len(self.records) + len(self.removed) + rows

    def remove(self, revision_keys: Iterable[bytes]) -> None:
        """Remove compacted records. Records in this buffer are dropped at once, and all other
        records are deleted from LMDB by the next flush."""
        for key in revision_keys:
            record = self.records.pop(key, None)
            if record is None:
                self.removed[key] = None
            else:
                self.record_bytes -= len(record)
                self._sorted_keys = []

    def range(self, first: bytes, last: bytes) -> Iterator[Pair]:
        """The records with first <= key < last, ascending."""
        keys = self.sorted_keys()
        begin = bisect_left(keys, first)
        end = bisect_left(keys, last, begin)

        def pair_at(position: int) -> Pair:
            return keys[position], self.records[keys[position]]

        runs = [map(pair_at, range(begin, end))]
        for run in self.tombstones:
            positions = range(bisect_left(run, (first,)), bisect_left(run, (last,)))
            runs.append(map(run.__getitem__, positions))
        return iter(merge(*runs))

    def pairs(self) -> Iterator[Pair]:
        """Yield all buffered (revision key, record) pairs in ascending order."""
        records = self.records.items()
        return iter(merge(records, *self.tombstones) if self.tombstones else records)

    def sorted_keys(self) -> list[bytes]:
        """Return the revision keys of the buffered records in ascending order. The list is
        cached."""
        cached_keys = self._sorted_keys
        if len(cached_keys) < len(self.records):
            cached_keys.extend(islice(self.records, len(cached_keys), None))
        return cached_keys

    def copy(self) -> WriteBuffer:
        """Return a shallow copy for a snapshot. The values are immutable and shared."""
        copy = WriteBuffer()
        copy.records = self.records.copy()
        copy.record_bytes = self.record_bytes
        copy.tombstones = self.tombstones.copy()
        copy.removed = self.removed.copy()
        copy.tables = {table: rows.copy() for table, rows in self.tables.items()}
        return copy


def row_slices(
    stored: Iterator[Pair], layers: Sequence[WriteBuffer], table: str, size: int
) -> Iterator[list[Pair]]:
    """Yield a table's rows in ascending order, in lists of about `size` rows. The changes in the
    write buffers `layers` (oldest first) override the `stored` rows."""
    changed: dict[bytes, bytes | None] = {}
    for layer in layers:
        changed.update(layer.tables[table])
    keys = sorted(changed)
    done = 0
    for piece in slices(stored, size):
        last_key, _ = piece[-1]
        until = bisect_right(keys, last_key, done)
        if until > done:
            rows: dict[bytes, bytes | None] = dict(piece)
            rows.update((key, changed[key]) for key in keys[done:until])
            yield sorted((key, value) for key, value in rows.items() if value is not None)
        else:
            yield piece
        done = until
    for first in range(done, len(keys), size):
        pairs = ((key, changed[key]) for key in keys[first : first + size])
        yield [(key, value) for key, value in pairs if value is not None]


def record_slices(
    stored: Iterator[Pair], layers: Sequence[WriteBuffer], size: int, bytes_max: int = 0
) -> Iterator[list[Pair]]:
    """Yield the MVCC records of `stored` and of the write buffers `layers` (oldest first), without
    compacted records. Each yielded list ends at `size` records or once it reaches `bytes_max`."""
    removed: set[bytes] = set()
    for buffer in layers:
        removed.update(buffer.removed)
    for source in (stored, *(layer.pairs() for layer in layers)):
        pieces = bounded_slices(source, size, bytes_max) if bytes_max else slices(source, size)
        for piece in pieces:
            if removed:
                yield [(key, record) for key, record in piece if key not in removed]
            else:
                yield piece


def slices(items: Iterable[T], size: int) -> Iterator[list[T]]:
    """Split the items into lists of `size`; the last one may be shorter."""
    iterator = iter(items)
    while piece := list(islice(iterator, size)):
        yield piece


def bounded_slices(source: Iterator[AnyPair], size: int, bytes_max: int) -> Iterator[list[Pair]]:
    """Split `source` into lists that end at `size` records or once they reach `bytes_max`."""
    piece: list[Any] = []
    piece_bytes = 0
    for pair in source:
        piece.append(pair)
        piece_bytes += len(pair[1])
        if len(piece) >= size or piece_bytes >= bytes_max:
            yield piece
            piece = []
            piece_bytes = 0
    if piece:
        yield piece
