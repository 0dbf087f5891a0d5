"""Estimates how much space a compaction frees, by summing over the events up to its revision.

Each such event frees the version that it replaced, and a deletion also frees its own tombstone
(spec/kv.md Z3). Some etcd releases keep a tombstone at exactly the compact revision; the estimate
ignores that."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from operator import itemgetter

from console.domain.records import Event

RECORD_OVERHEAD_BYTES = 60
"""The bytes that the database stores for each version besides its key and value: the revision (17),
the KeyValue's numbers (up to 25) and a bbolt element header (16)."""

DELETED_KEYS_MAX = 50_000
PRECISION = 1.001
"""The ratio between two remembered sums, so that a history of any length needs little memory."""


def record_bytes(key: bytes, value_bytes: int | None) -> int:
    """The approximate size of a record in the database file."""
    return RECORD_OVERHEAD_BYTES + len(key) + (value_bytes or 0)


class Reclaim:
    """What a compaction at any revision would free. It is fed the events after `compacted`, oldest
    first, up to `read_to`. Figures for later revisions are extrapolated."""

    def __init__(self, compacted: int, newest: int) -> None:
        self.compacted, self.newest = compacted, newest
        self.first = self.read_to = max(compacted, 1)
        self.lists_all_deleted = True
        self._sums = [(self.first, 0)]
        self._deleted: dict[bytes, int] = {}

    def add(self, event: Event) -> None:
        total = self._sums[-1][1]
        if event.prev:
            total += record_bytes(event.key, event.prev.size_bytes)
        self._deleted.pop(event.key, None)
        if event.is_delete:
            total += record_bytes(event.key, 0)
            if len(self._deleted) < DELETED_KEYS_MAX:
                self._deleted[event.key] = event.revision
            else:
                self.lists_all_deleted = False
        if len(self._sums) > 1 and self._sums[-1][1] <= self._sums[-2][1] * PRECISION:
            self._sums[-1] = event.revision, total
        else:
            self._sums.append((event.revision, total))

    @property
    def is_complete(self) -> bool:
        return self.read_to >= self.newest

    @property
    def read_percent(self) -> int:
        return 100 * (self.read_to - self.first) // max(1, self.newest - self.first)

    def freed_at(self, revision: int) -> int:
        """The bytes that a compaction at `revision` frees."""
        if revision > self.read_to > self.first:
            return self._sums[-1][1] * (revision - self.first) // (self.read_to - self.first)
        return self._sums[max(0, bisect_right(self._sums, revision, key=itemgetter(0)) - 1)][1]

    def revision_freeing(self, size_bytes: int) -> int:
        """The oldest revision at which a compaction frees this much; else the newest one."""
        return self.first + bisect_left(
            range(self.first, self.newest), size_bytes, key=self.freed_at
        )

    def lost_at(self, revision: int) -> list[bytes]:
        """The deleted keys that can't be restored after a compaction at `revision`, the most
        recently deleted first."""
        return [key for key, at in reversed(self._deleted.copy().items()) if at <= revision]
