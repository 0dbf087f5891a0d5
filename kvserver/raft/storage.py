"""Stores the raft log in memory: the latest snapshot's position, and the entries after it.

A running member reads its log from here. `MemoryStorage` is loaded from the WAL at the start, and
`RaftLog` appends to it. After a snapshot, the member calls `create_snapshot` and then `compact`.

Invariants:

- The entries' indexes are contiguous.
- `offset` and `offset_term` identify the entry before the first stored entry.
- The snapshot's index is at least `offset`.

A call that would break an invariant, or reads compacted entries, raises `InvariantViolation`.

Used only on the event loop."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import attrgetter

from kvserver.raft.errors import check, violation
from kvserver.raft.types import ConfState, Entry, HardState, Snapshot

TERM_STARTS_MAX = 1000
"""The maximum length of `Snapshot.term_starts`."""


class MemoryStorage:
    """The state a RawNode starts from, and the entries it reads while it runs."""

    __slots__ = ("conf_state", "entries", "hard_state", "offset", "offset_term", "snapshot")

    def __init__(
        self,
        *,
        snapshot: Snapshot | None = None,
        hard_state: HardState = HardState(),
        entries: Iterable[Entry] = (),
        conf_state: ConfState | None = None,
    ) -> None:
        """Start with the state that was read from disk; `entries` are those after the snapshot.
        `conf_state` is the configuration at the applied index, by default the snapshot's. This
        object never updates `hard_state` and `conf_state`."""
        self.snapshot = snapshot or Snapshot(0, 0, ConfState())
        self.hard_state = hard_state
        self.conf_state = self.snapshot.conf_state if conf_state is None else conf_state
        self.offset = self.snapshot.index
        self.offset_term = self.snapshot.term
        self.entries: list[Entry] = list(entries)
        for position, entry in enumerate(self.entries, self.offset + 1):
            check(
                entry.index == position, "found entry %d; expected entry %d", entry.index, position
            )

    @property
    def first_index(self) -> int:
        """The index of the first stored entry; in an empty log, that of the next entry."""
        return self.offset + 1

    @property
    def last_index(self) -> int:
        return self.offset + len(self.entries)

    def term(self, index: int) -> int | None:
        """Return the term at `index`, or None if it is unknown. The term of the last compacted
        entry is known."""
        position = index - self.offset
        if position > 0:
            entries = self.entries
            return entries[position - 1].term if position <= len(entries) else None
        return self.offset_term if position == 0 else None

    def term_starts(self, last: int) -> tuple[tuple[int, int], ...]:
        """Return (term, index of its first entry) for the most recent terms of the log up to index
        `last`. `last` must not be below the index of the stored snapshot."""
        starts = list(self.snapshot.term_starts)
        term = self.snapshot.term
        while term < (self.term(last) or 0):
            first = self.entries[bisect_right(self.entries, term, key=attrgetter("term"))]
            term = first.term
            starts.append((term, first.index))
        return tuple(starts[-TERM_STARTS_MAX:])

    def slice(self, first: int, last: int) -> list[Entry]:
        """Return the entries from `first` to `last`, inclusive. None of them may be compacted."""
        offset = self.offset
        if first <= offset:
            raise violation("cannot read entry %d: the log is compacted up to %d", first, offset)
        return self.entries[first - offset - 1 : last - offset]

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries. Their indexes must continue the log."""
        if entries:
            stored = self.entries
            last = self.offset + len(stored)
            if entries[0].index != last + 1:
                raise violation(
                    "cannot append entry %d: the log ends at %d", entries[0].index, last
                )
            stored.extend(entries)

    def truncate_from(self, index: int) -> None:
        """Remove the entry at `index` and all later ones."""
        check(
            index > self.offset,
            "cannot truncate at %d: the log is compacted up to %d",
            index,
            self.offset,
        )
        del self.entries[index - self.offset - 1 :]

    def create_snapshot(self, index: int, conf_state: ConfState, data: bytes = b"") -> Snapshot:
        """Store a raft snapshot at `index`, for followers that need compacted entries. Such a
        follower is sent the current state of the database, not the state at `index` (spec/raft.md
        §6.4).

        The entry at `index` must have been applied. Must not be called while a snapshot from the
        leader waits to be installed."""
        check(
            index >= self.snapshot.index,
            "cannot create a snapshot at %d: there is a newer snapshot at %d",
            index,
            self.snapshot.index,
        )
        term = self.term(index)
        check(
            term is not None,
            "cannot create a snapshot at %d: the log ends at %d",
            index,
            self.last_index,
        )
        self.snapshot = Snapshot(index, term or 0, conf_state, data, self.term_starts(index))
        return self.snapshot

    def compact(self, index: int) -> None:
        """Remove the entries up to and including `index`. The stored snapshot must cover them."""
        if index <= self.offset:
            return
        check(
            index <= self.snapshot.index,
            "cannot compact up to %d: the snapshot ends at %d",
            index,
            self.snapshot.index,
        )
        term = self.term(index)
        check(
            term is not None, "cannot compact up to %d: the log ends at %d", index, self.last_index
        )
        del self.entries[: index - self.offset]
        self.offset = index
        self.offset_term = term or 0

    def restore(self, snapshot: Snapshot) -> None:
        """Replace all entries with a snapshot."""
        self.snapshot = snapshot
        self.entries.clear()
        self.offset = snapshot.index
        self.offset_term = snapshot.term
