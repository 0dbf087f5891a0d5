"""A deletion of very many keys: it takes effect at once, and the index is updated afterwards.

The store moves to the new revision and the backend gets all tombstones, so flushes, snapshots and
restarts see a complete deletion. A key is *pending* until it has been removed from the index and
from its lease. This happens in steps between other requests, or as soon as a request names the key.
Reads of intervals leave pending keys out (index.py). No response depends on how many are left.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import compress, count, repeat
from typing import TYPE_CHECKING, Any

from kvserver.storage.backend.api import Pair
from kvserver.storage.mvcc.event import Event, event_of
from kvserver.storage.mvcc.revision import RevisionKey, bound_after, tombstone_key
from kvserver.wire.key_value import encode_tombstone, prev_kvs

if TYPE_CHECKING:
    from kvserver.storage.mvcc.store import Store

LONG_KEYS = 500  # not Final: the simulator changes it
"""Up to so many keys are removed from the index at once."""
STEP_KEYS = 100  # not Final: the simulator changes it
"""Removed in about half a millisecond."""


def tombstone_pair(key: bytes, main: int, sub: int) -> tuple[RevisionKey, bytes]:
    """A deletion as the backend stores it."""
    return tombstone_key(main, sub), encode_tombstone(key)


class Tombstones(Sequence[Pair]):
    """The records of a deletion, created when they are read. Creating or freeing a list of them all
    would block the event loop."""

    def __init__(self, keys: list[bytes], main: int) -> None:
        self._keys = keys
        self._main = main

    def __len__(self) -> int:
        return len(self._keys)

    def __iter__(self) -> Iterator[Pair]:
        return map(tombstone_pair, self._keys, repeat(self._main), count())

    def __getitem__(self, position: Any) -> Any:
        """By number; no slices."""
        return tombstone_pair(self._keys[position], self._main, position % len(self._keys))


class LongDelete:
    """One deletion and its pending keys. Owner: the event loop."""

    def __init__(self, store: Store, keys: list[bytes], main: int, *, is_revoke: bool) -> None:
        self.keys = keys
        """Ascending, and never changed. The position of a key is the sub of its tombstone."""
        self.main = main
        self.is_revoke = is_revoke
        self._store = store
        self._is_pending = bytearray(b"\1") * len(keys)
        self._first = 0
        """No key before this position is pending."""

    def step(self) -> bool:
        """Remove the next keys from the index. True: none is pending any more."""
        last = min(self._first + STEP_KEYS, len(self.keys))
        for position in range(self._first, last):
            self._remove_at(position)
        self._first = last
        return last == len(self.keys)

    def remove(self, key: bytes) -> None:
        """Remove the key from the index now, if it is pending."""
        position = bisect_left(self.keys, key, self._first)
        if position < len(self.keys) and self.keys[position] == key:
            self._remove_at(position)

    def _remove_at(self, position: int) -> None:
        if self._is_pending[position]:
            self._is_pending[position] = False
            self._store.remove_pending(self.keys[position], tombstone_key(self.main, position))

    def pending(self, key: bytes, end: bytes | None) -> Iterator[bytes]:
        """The pending keys of the interval."""
        span = self._span(key, end)
        return compress(self.keys[span], self._is_pending[span])

    def pending_count(self, key: bytes, end: bytes | None) -> int:
        return self._is_pending[self._span(key, end)].count(True)

    def without_pending(self, keys: list[bytes]) -> list[bytes]:
        """Those of the ascending `keys` that are not pending."""
        if not keys or not self.pending_count(keys[0], keys[-1] + b"\0"):
            return keys
        deleted, position = self.keys, self._first
        kept = []
        for key in keys:
            if position < len(deleted) and deleted[position] < key:
                position = bisect_left(deleted, key, position)
            if position < len(deleted) and deleted[position] == key:
                position += 1
                if self._is_pending[position - 1]:
                    continue
            kept.append(key)
        return kept

    def _span(self, key: bytes, end: bytes | None) -> slice:
        first = bisect_left(self.keys, key, self._first)
        return slice(first, None if end is None else bisect_left(self.keys, end, first))


class PreviousRecords:
    """Reads the `prev_kvs` of a long deletion in steps. Compactions wait while it is referenced."""

    def __init__(self, store: Store, deletion: LongDelete) -> None:
        self.parts: list[bytes] = []
        """Field 3 of the DeleteRangeResponse, one part for each step."""
        self._store = store
        self._keys = deletion.keys
        self._open_read = store.compactions.open_reads.begin(deletion.main - 1)

    def upcoming(self) -> list[RevisionKey]:
        """The records that the next step reads."""
        index, bound = self._store.index, bound_after(self._open_read.revision)
        first = len(self.parts) * STEP_KEYS
        keys = self._keys[first : first + STEP_KEYS]
        return [found for key in keys if (found := index.find(key, bound))]

    def step(self) -> bool:
        """True: all records have been read."""
        self.parts.append(prev_kvs(self._store.records(self.upcoming())))
        return len(self.parts) * STEP_KEYS >= len(self._keys)


class DeletionHistory:
    """The store as watchers of a long deletion read it (`watch.encoded.History`). Later compactions
    don't show in it, and wait while it is referenced. Only a snapshot of the leader may lack
    previous values (spec/watch.md N3)."""

    def __init__(self, store: Store, deletion: LongDelete) -> None:
        self.revision = deletion.main
        self.compact_revision = store.compact_revision
        self._store = store
        self._keys = deletion.keys
        self._open_read = store.compactions.open_reads.begin(deletion.main - 1)

    def events_from(self, main: int, sub: int, last_revision: int, limit: int) -> list[Event]:
        assert main == last_revision == self.revision
        keys = enumerate(self._keys[sub : sub + limit], sub)
        return [event_of(*tombstone_pair(key, main, position)) for position, key in keys]

    def kv_at(self, key: bytes, revision: int) -> bytes | None:
        return self._store.kv_at(key, revision)
