"""Estimates how much space a compaction frees, by summing over the events up to its revision.

Each such event frees the version that it replaced, and a deletion also frees its own tombstone
(spec/kv.md Z3). Some etcd releases keep a tombstone at exactly the compact revision; the estimate
ignores that."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from console.domain.maintenance.prefixes import Groups
from console.domain.records import Event

RECORD_OVERHEAD_BYTES = 60
"""The bytes that the database stores for each version besides its key and value: the revision (17),
the KeyValue's numbers (up to 25) and a bbolt element header (16)."""

LOST_KEYS_MAX = 50_000
"""The maximum number of deleted keys that the preview of a compaction lists."""


def record_bytes(key: bytes, value_bytes: int | None) -> int:
    """The approximate size of a record in the database file."""
    return RECORD_OVERHEAD_BYTES + len(key) + (value_bytes or 0)


@dataclass(slots=True)
class Freed:
    """The old versions and tombstones that a compaction frees, and their total size."""

    versions: int = 0
    tombstones: int = 0
    size_bytes: int = 0

    def add(self, other: Freed) -> None:
        self.versions += other.versions
        self.tombstones += other.tombstones
        self.size_bytes += other.size_bytes

    @property
    def records(self) -> int:
        return self.versions + self.tombstones


@dataclass(frozen=True, slots=True)
class DeletedKey:
    """A deleted key whose last value a planned compaction would discard. `size_bytes` is the size
    of that value, or None if an earlier compaction has already discarded it."""

    key: bytes
    deleted_at: int
    size_bytes: int | None


@dataclass(slots=True)
class Reclaim:
    """Adds up the space that a compaction would free. It is fed the past events, oldest first."""

    depth: int = 2
    total: Freed = field(default_factory=Freed)
    events: int = 0
    unlisted: int = 0
    """The number of deleted keys omitted from the list because of LOST_KEYS_MAX. Some of them may
    have been created again."""
    _lost: dict[bytes, DeletedKey] = field(default_factory=dict)
    _groups: Groups[Freed] = field(init=False)

    def __post_init__(self) -> None:
        self._groups = Groups(Freed, Freed.add, depth=self.depth)

    def feed(self, events: Iterable[Event]) -> None:
        for event in events:
            self.add(event)

    def add(self, event: Event) -> None:
        self.events += 1
        freed = Freed()
        if event.kind != "create" and not (event.is_delete and event.prev is None):
            freed.versions = 1
            freed.size_bytes = record_bytes(event.key, event.prev.size_bytes if event.prev else 0)
        self._lost.pop(event.key, None)
        if event.is_delete:
            freed.tombstones = 1
            freed.size_bytes += record_bytes(event.key, 0)
            size = event.prev.size_bytes if event.prev else None
            self._lost[event.key] = DeletedKey(event.key, event.revision, size)
            if len(self._lost) > LOST_KEYS_MAX:
                del self._lost[next(iter(self._lost))]
                self.unlisted += 1
        self.total.add(freed)
        self._groups.of(event.key).add(freed)

    @property
    def groups(self) -> dict[bytes, Freed]:
        return self._groups.sums

    @property
    def lost_count(self) -> int:
        return len(self._lost) + self.unlisted

    def lost(self, count: int) -> list[DeletedKey]:
        """Return the `count` most recently deleted keys, which the compaction would make
        unrecoverable."""
        return list(self._lost.values())[: -count - 1 : -1]


@dataclass(frozen=True, slots=True)
class Suggestion:
    """A suggested compact revision, with a label that says how much history remains."""

    text: str
    revision: int


def suggestions(newest: int, compacted: int, before: Iterable[tuple[str, int]]) -> list[Suggestion]:
    """Suggest revisions to compact at. `before` has additional candidates as (label, revision)."""
    candidates = [*before]
    candidates += [(f"keep {kept:,} revisions".replace(",", " "), newest - kept) for kept in KEEPS]
    return [Suggestion(text, at) for text, at in candidates if compacted < at <= newest]


KEEPS = (10_000, 1_000)
