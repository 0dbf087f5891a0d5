"""Estimates how much space a compaction frees, from samples of the keys.

A compaction at the newest revision frees everything but the current values. An earlier one frees
the versions that were replaced until then (spec/kv.md Z3), which the keys' version numbers count.
The rest of the history, such as short-lived keys, is taken to be spread evenly over the revisions.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from console.domain.records import Key

RECORD_OVERHEAD_BYTES = 60
"""The bytes that the database stores for each version besides its key and value: the revision (17),
the KeyValue's numbers (up to 25) and a bbolt element header (16)."""
PAGE_BYTES = 4096
STEPS = 16
"""The number of revisions among which one is proposed. Trying one takes a sample."""


def record_bytes(key: bytes, value_bytes: int | None) -> int:
    """The approximate size of a record in the database file."""
    return RECORD_OVERHEAD_BYTES + len(key) + (value_bytes or 0)


def mean_stored_bytes(keys: Iterable[Key]) -> float:
    """The mean space for one version of these keys, with the unused rest of its pages."""
    sizes = []
    for key in keys:
        size = record_bytes(key.key, key.size_bytes)
        if size > PAGE_BYTES:
            sizes.append(PAGE_BYTES * math.ceil(size / PAGE_BYTES))
        else:
            sizes.append(PAGE_BYTES // (PAGE_BYTES // size))
    return sum(sizes) / len(sizes) if sizes else 0


@dataclass(frozen=True, slots=True)
class KeySample:
    """The estimated size of the keys at one revision, and of their versions that were replaced
    between the last compaction and that revision."""

    current_bytes: int
    replaced_bytes: int


@dataclass(frozen=True, slots=True)
class Reclaim:
    """What a compaction would free. `sample_at` reads the keys at an earlier revision."""

    compacted: int
    newest: int
    now: KeySample
    sample_at: Callable[[int], KeySample]

    @property
    def first(self) -> int:
        return max(self.compacted, 1)

    def freed_at(self, revision: int, in_use_bytes: int) -> int:
        """The bytes that a compaction at `revision` frees in a database that uses so many."""
        if revision <= self.first:
            return 0
        history_bytes = max(0, in_use_bytes - self.now.current_bytes)
        if revision >= self.newest:
            return history_bytes
        then = self.sample_at(revision)
        replaced_later = max(0, self.now.replaced_bytes - then.replaced_bytes)
        unexplained = max(0, history_bytes - then.replaced_bytes - replaced_later)
        share = (revision - self.first) / (self.newest - self.first)
        # Keys that were deleted only after the revision stay.
        deleted_later = max(0, then.current_bytes - self.now.current_bytes)
        freed = then.replaced_bytes + max(0, int(unexplained * share) - deleted_later)
        return min(history_bytes, freed)

    def revision_freeing(self, size_bytes: int, in_use_bytes: int) -> int:
        """An early revision at which a compaction frees this much; else the newest one."""
        span = self.newest - self.first
        revisions = [self.first + span * step // STEPS for step in range(1, STEPS)]
        index = bisect_left(revisions, size_bytes, key=lambda at: self.freed_at(at, in_use_bytes))
        return revisions[index] if index < len(revisions) else self.newest
