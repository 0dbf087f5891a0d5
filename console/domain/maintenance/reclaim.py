"""Estimates how much space a compaction frees, from the changes in the history.

A compaction removes the versions that were replaced or deleted up to its revision (spec/kv.md Z3).
The estimate counts only their records, although the unused space in their pages is freed too."""

from __future__ import annotations

from dataclasses import dataclass, field

from console.domain.records import Event

RECORD_OVERHEAD_BYTES = 60
"""The bytes that the database stores for each version besides its key and value: the revision (17),
the KeyValue's numbers (up to 25) and a bbolt element header (16)."""
STEP_FACTOR = 1.02
"""`Reclaim.steps` gets a new entry whenever the history's size has grown by this factor. So 8 GiB
of history need fewer than 1,000 entries."""


def record_bytes(key: bytes, value_bytes: int | None) -> int:
    """The approximate size of a record in the database file."""
    return RECORD_OVERHEAD_BYTES + len(key) + (value_bytes or 0)


def obsolete_bytes(event: Event) -> int:
    """The size of the version that a change replaced, and of its tombstone if it is a deletion."""
    size_bytes = record_bytes(event.key, event.prev.size_bytes) if event.prev else 0
    if event.is_delete:
        size_bytes += record_bytes(event.key, 0)
    return size_bytes


@dataclass(slots=True)
class Reclaim:
    """How much space a compaction would free, for the revisions after `compacted` up to `newest`.
    The scan of the database's size calls `add` for each change."""

    compacted: int
    newest: int
    live_bytes: int = 0
    """The size of the records of the current values."""
    history_bytes: int = 0
    steps: list[tuple[int, int]] = field(default_factory=list)
    """Ascending revisions, each with the bytes that a compaction at it frees."""

    def add(self, revision: int, size_bytes: int) -> None:
        """Count the bytes that a change made obsolete. Changes must be added in order."""
        self.history_bytes += size_bytes
        _, last_bytes = self.steps[-1] if self.steps else (0, 0)
        if self.history_bytes > STEP_FACTOR * last_bytes:
            self.steps.append((revision, self.history_bytes))

    def freed_at(self, revision: int) -> int | None:
        """Return the bytes that a compaction at `revision` frees, or None if the revision is newer
        than the measurement. The result can be up to 2 % too low (see STEP_FACTOR)."""
        if revision > self.newest:
            return None
        if revision == self.newest:
            return self.history_bytes
        return max((freed for at, freed in self.steps if at <= revision), default=0)

    def revision_freeing(self, size_bytes: int) -> int:
        """Return the lowest recorded revision at which a compaction frees at least `size_bytes`, or
        the newest revision if there is none."""
        return next((at for at, freed in self.steps if freed >= size_bytes), self.newest)
