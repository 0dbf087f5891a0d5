"""HashKV: a checksum of the store as of a revision, equal to etcd's (spec/kv.md X1 to X5).

The checksum is the CRC-32C of the word `key`, followed by the key and value of each record that
`KVHash` covers, in revision order.

Members remove compacted records at different speeds. If the hash covered those records, healthy
members would have different hashes, and would be reported as corrupt. So the scan skips them even
if they are still stored.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from operator import itemgetter
from typing import NamedTuple

from google_crc32c import extend as extend_crc

from kvserver.storage.backend.api import Backend, Pair, RecordRange
from kvserver.storage.mvcc.revision import FIRST, bound_after, is_tombstone

SEED = extend_crc(0, b"key")
"""The initial hash value: the CRC of the table's name."""
STEP_BYTES = 2_000_000

RecordFilter = Callable[[list[Pair]], list[Pair]]
"""A function that keeps only the records that were *current* at a certain revision: the newest put
of each key that existed then (X2)."""


class KVHash(NamedTuple):
    """The result of HashKV. The hash covers the records after `compact_revision` up to `revision`,
    and the older records that are still current at `revision`."""

    hash: int
    compact_revision: int
    revision: int


class HashScan:
    """Computes the HashKV checksum of the records up to a revision, in short steps."""

    __slots__ = (
        "_backend",
        "_bound",
        "_compact_bound",
        "_compact_revision",
        "_filter_current",
        "_filter_surviving",
        "_hash",
        "_hash_if_no_keys",
        "_limit",
        "_next",
        "_revision",
        "_step_records",
        "last_read",
    )

    def __init__(
        self,
        backend: Backend,
        revision: int,
        compact_revision: int,
        filter_current: RecordFilter,
        step_records: int,
        filter_surviving: RecordFilter | None = None,
    ) -> None:
        # `filter_current` selects the records that are current at `revision`.
        # `filter_surviving` selects the records that the last compaction keeps. It is None if that
        # compaction has finished removing records.
        self._backend = backend
        self._revision = revision
        self._compact_revision = compact_revision
        self._filter_current = filter_current
        self._filter_surviving = filter_surviving
        self._bound = bound_after(revision)
        self._compact_bound = bound_after(compact_revision)
        self._next = FIRST
        self._step_records = step_records
        self._limit = step_records
        self.last_read: list[Pair] = []
        """The records that the last step has read."""
        self._hash = SEED
        self._hash_if_no_keys: int | None = SEED
        """The result for a special case: if no key exists at the hashed revision, the hash also
        covers the records up to the compact revision. None once an existing key is found."""

    def step(self) -> bool:
        """Hash the next records. Return True when the scan is complete."""
        if not self._bound:
            return True  # for a negative revision, the hash is the seed (X3)
        pairs = self._backend.scan(self._next, self._bound, self._limit, STEP_BYTES)
        self.last_read = pairs
        if not pairs:
            return True
        last_key, _ = pairs[-1]
        self._next = last_key + b"\0"
        size = sum(len(record) for _, record in pairs)
        is_last = len(pairs) < self._limit and size < STEP_BYTES
        records_that_fit = len(pairs) * STEP_BYTES // (size + 1)
        self._limit = max(1, min(self._step_records, records_that_fit))
        self._add_to_hash(self._without_tombstones_at_compact_revision(pairs))
        return is_last

    def skip_to(self, key: bytes) -> None:
        """Continue the scan at the revision key `key`. Skipping records makes the hash invalid."""
        self._next = key

    def upcoming(self) -> RecordRange:
        """Return the span of records that the next step reads."""
        return RecordRange(self._next, self._bound, self._limit)

    def result(self) -> KVHash:
        value = self._hash if self._hash_if_no_keys is None else self._hash_if_no_keys
        return KVHash(value, self._compact_revision, self._revision)

    def _add_to_hash(self, pairs: list[Pair]) -> None:
        old_count = bisect_left(pairs, self._compact_bound, key=itemgetter(0))
        if self._hash_if_no_keys is not None:
            if self._filter_current(pairs):
                self._hash_if_no_keys = None
            else:
                self._hash_if_no_keys = _crc(
                    self._surviving(pairs, old_count), self._hash_if_no_keys
                )
        if old_count:
            pairs = self._filter_current(pairs[:old_count]) + pairs[old_count:]
        self._hash = _crc(pairs, self._hash)

    def _surviving(self, pairs: list[Pair], old_count: int) -> list[Pair]:
        """Return `pairs` without the records that a running compaction will remove, so that all
        members get the same hash. Only the first `old_count` pairs are old enough to be removed."""
        if self._filter_surviving is None or not old_count:
            return pairs
        return self._filter_surviving(pairs[:old_count]) + pairs[old_count:]

    def _without_tombstones_at_compact_revision(self, pairs: list[Pair]) -> list[Pair]:
        """Drop the tombstones whose revision is the compact revision. Other members may have
        removed them already, and all members must get the same hash."""
        first_key, _ = pairs[0]
        if first_key >= self._compact_bound:
            return pairs
        prefix = self._compact_revision.to_bytes(8)
        return [
            (key, record)
            for key, record in pairs
            if not (is_tombstone(key) and key.startswith(prefix))
        ]


def _crc(pairs: list[Pair], value: int) -> int:
    crc: int = extend_crc(value, joined(pairs))
    return crc


def joined(pairs: list[Pair]) -> bytes:
    """Return all keys and values as one string of bytes, to be hashed."""
    parts: list[bytes] = []
    for key, value in pairs:  # when compiled, this is faster than `chain`
        parts.append(key)
        parts.append(value)
    return b"".join(parts)
