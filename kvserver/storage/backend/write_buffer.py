"""Changes since the last flush, in dictionaries.

The event loop fills the active buffer. `begin_flush` freezes it, so the flush thread can read it
without a lock.

Invariant: revision keys always ascend, so every key in LMDB is below every key of the buffer being
flushed, and those are below every key of the active buffer. A merged scan is therefore the three
parts one after the other.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from itertools import islice
from typing import TypeVar

from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.tables import CONF_STATE, CONSISTENT_INDEX, META, SMALL_TABLES, TERM

T = TypeVar("T")


class WriteBuffer:
    """One buffer. `records` and `record_bytes` are filled by the backend itself: a put is one
    dictionary store there, without a call in between (0.1 us of a put's 10 us)."""

    __slots__ = ("_sorted_keys", "record_bytes", "records", "removed", "tables", "tombstones")

    def __init__(self) -> None:
        self.records: dict[bytes, bytes] = {}
        self.record_bytes = 0
        self.tombstones: list[Sequence[Pair]] = []
        """Further records: those of each deletion of very many keys."""
        self.removed: dict[bytes, None] = {}
        """Compacted keys that are in an older layer or in `tombstones`, in the order of removal."""
        self.tables: dict[str, dict[bytes, bytes | None]] = {table: {} for table in SMALL_TABLES}
        """None is a deletion. The marks are rows of `meta` like any other."""
        self._sorted_keys: list[bytes] = []

    @property
    def is_empty(self) -> bool:
        return not (self.records or self.tombstones or self.removed or any(self.tables.values()))

    @property
    def pending_records(self) -> int:
        """Changes, the marks not counted. Asked for after each applied entry, hence no generator
        (it costs half as much again)."""
        meta = self.tables[META]
        marks = (CONSISTENT_INDEX in meta) + (TERM in meta) + (CONF_STATE in meta)
        rows = sum(map(len, self.tables.values()))
        for run in self.tombstones:
            rows += len(run)
        return len(self.records) + len(self.removed) + rows - marks

    def remove(self, revision_keys: Iterable[bytes]) -> None:
        """Forget a record that never left this buffer; remember the others for the flush."""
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
        """All records, ascending."""
        records = self.records.items()
        return iter(merge(records, *self.tombstones) if self.tombstones else records)

    def sorted_keys(self) -> list[bytes]:
        """The record keys. They were stored ascending, so the list only has to catch up."""
        known = self._sorted_keys
        if len(known) < len(self.records):
            known.extend(islice(self.records, len(known), None))
        return known

    def copy(self) -> WriteBuffer:
        """The buffer as it stands, for a snapshot: the values are shared, they never change."""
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
    """The rows of a small table, merged from all layers, the oldest one first. In ascending order
    and in parts of about `size` rows, because a table with a hundred thousand leases takes more
    than one slice."""
    changed: dict[bytes, bytes | None] = {}
    for layer in layers:
        changed.update(layer.tables[table])
    keys = sorted(changed)
    done = 0
    for piece in slices(stored, size):
        until = bisect_right(keys, piece[-1][0], done)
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
    """The records of all layers, the oldest one first, in ascending order and in parts of `size`
    records. With `bytes_max` a piece ends with the record that reaches it."""
    removed: set[bytes] = set().union(*(layer.removed for layer in layers))
    for source in (stored, *(layer.pairs() for layer in layers)):
        pieces = bounded_slices(source, size, bytes_max) if bytes_max else slices(source, size)
        for piece in pieces:
            yield [pair for pair in piece if pair[0] not in removed] if removed else piece


def slices(items: Iterable[T], size: int) -> Iterator[list[T]]:
    """Split the items into lists of `size`; the last one may be shorter."""
    iterator = iter(items)
    while piece := list(islice(iterator, size)):
        yield piece


def bounded_slices(source: Iterator[Pair], size: int, bytes_max: int) -> Iterator[list[Pair]]:
    """Like `slices`, but a slice also ends with the record that reaches `bytes_max`."""
    piece: list[Pair] = []
    piece_bytes = 0
    for pair in source:
        piece.append(pair)
        piece_bytes += len(pair[1])
        if len(piece) >= size or piece_bytes >= bytes_max:
            yield piece
            piece, piece_bytes = [], 0
    if piece:
        yield piece
