"""Deletes very many keys without blocking the event loop.

Removing the keys from the key index is the slow part, so such a deletion has two phases:

1. At once, the store moves to the new revision and the backend gets all tombstones. So flushes,
   snapshots and restarts see a complete deletion.
2. Later, the keys are removed from the index and from their leases, in short steps.

Between the phases, a deleted key is *pending*. Clients never see pending keys: range reads skip
them (index.py), and a request for a single pending key removes that key first."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import compress, count, repeat
from typing import Any

from kvserver.storage.backend.api import Pair
from kvserver.storage.mvcc.revision import RevisionKey, tombstone_key
from kvserver.wire.key_value import encode_tombstone

LONG_BYTES = 32 * 1024
"""A deletion of few keys also becomes a `LongDelete` if the keys together exceed this size. An
ordinary deletion would copy all keys at once."""


def tombstone_pair(key: bytes, main: int, sub: int) -> tuple[RevisionKey, bytes]:
    """Return the revision key and the record that the backend stores for a deletion."""
    return tombstone_key(main, sub), encode_tombstone(key)


class Tombstones(Sequence[Pair]):
    """A lazy sequence of the tombstone records of a large deletion. Each record is created when it
    is read, because building them all at once would block the event loop."""

    def __init__(self, keys: list[bytes], main: int, sub: int) -> None:
        self._keys = keys
        self._main = main
        self._sub = sub

    def __len__(self) -> int:
        return len(self._keys)

    def __iter__(self) -> Iterator[Pair]:
        return map(tombstone_pair, self._keys, repeat(self._main), count(self._sub))

    def __getitem__(self, position: Any) -> Any:
        """Return the record at an integer position. Slices are not supported."""
        sub = self._sub + position % len(self._keys)
        return tombstone_pair(self._keys[position], self._main, sub)


class LongDelete:
    """A deletion of very many keys, which are removed from the key index in steps."""

    def __init__(
        self,
        keys: list[bytes],
        main: int,
        sub: int,
        remove: Callable[[bytes, RevisionKey], None],
        *,
        is_revoke: bool,
        step_keys: int,
    ) -> None:
        # `remove(key, tombstone)` removes a key from the index and from its lease.
        self.keys = keys
        """The deleted keys in ascending order; never modified. The sub revision of a key's
        tombstone is `sub` plus its position."""
        self.main = main
        self.sub = sub
        self.is_revoke = is_revoke
        """Whether the keys are deleted because their lease was revoked."""
        self.leases: set[int] = set()
        """The IDs of the leases from which all of `keys` have already been detached."""
        self._remove = remove
        self._step_keys = step_keys
        self._is_pending = bytearray(b"\1") * len(keys)
        self._first = 0
        """All of `keys` before this position have been removed from the key index."""

    def step(self) -> bool:
        """Remove the next deleted keys from the key index. Return True when none is left."""
        last = min(self._first + self._step_keys, len(self.keys))
        for position in range(self._first, last):
            self._remove_at(position)
        self._first = last
        return last == len(self.keys)

    def remove(self, key: bytes) -> None:
        """Remove `key` from the key index now, if this deletion has yet to remove it."""
        position = bisect_left(self.keys, key, self._first)
        if position < len(self.keys) and self.keys[position] == key:
            self._remove_at(position)

    def _remove_at(self, position: int) -> None:
        if self._is_pending[position]:
            self._is_pending[position] = False
            self._remove(self.keys[position], tombstone_key(self.main, self.sub + position))

    def pending(self, key: bytes, end: bytes | None) -> Iterator[bytes]:
        """Yield the deleted keys in [key, end) that are still in the key index."""
        positions = self._positions(key, end)
        return compress(self.keys[positions], self._is_pending[positions])

    def pending_count(self, key: bytes, end: bytes | None) -> int:
        return self._is_pending[self._positions(key, end)].count(True)

    def without_pending(self, keys: list[bytes]) -> list[bytes]:
        """Filter the sorted list `keys`: drop the keys that this deletion has deleted but not yet
        removed from the key index."""
        if not keys or not self.pending_count(keys[0], keys[-1] + b"\0"):
            return keys
        deleted = self.keys
        position = self._first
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

    def _positions(self, key: bytes, end: bytes | None) -> slice:
        first = bisect_left(self.keys, key, self._first)
        last = None if end is None else bisect_left(self.keys, end, first)
        return slice(first, last)
