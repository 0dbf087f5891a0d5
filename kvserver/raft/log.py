"""The raft log, with the indexes up to which it is committed, written to disk and applied.

`MemoryStorage` has all entries in one list, which starts after the index `offset`. These indexes,
called cursors, record the progress:

    offset < ... applied <= applying <= committed <= last      (state machine)
                 persisted <= persisting <= last               (local disk)

`applying` and `persisting` are the last entries that were given to the caller to apply and to
write. `applied` and `persisted` are the last entries for which the caller has finished. A committed
entry is only applied once it is persisted (spec/raft.md §2).

Several disk writes may be in progress; they finish in order. Meanwhile, a new leader may replace
entries that are being written. The replacements must not count as persisted when the old write
finishes, so a truncation also lowers the last index of each `PendingWrite`.

Used only on the event loop."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import accumulate

from kvserver.raft.errors import check, violation
from kvserver.raft.storage import MemoryStorage
from kvserver.raft.types import ENTRY_OVERHEAD_BYTES, Entry, EntryType, Snapshot, entries_bytes


class PendingWrite:
    """An unfinished WAL write: the index of its last entry, and the term and vote it stores."""

    __slots__ = ("last_index", "number", "term", "vote")

    def __init__(self, number: int, last_index: int, term: int, vote: int) -> None:
        self.number = number
        self.last_index = last_index
        self.term = term
        self.vote = vote


class RaftLog:
    """The raft log of one member. It appends, truncates and compares entries in the same way for
    every role."""

    __slots__ = (
        "applied",
        "applying",
        "committed",
        "is_snapshot_persisting",
        "last_index",
        "last_replayed_index",
        "pending_snapshot",
        "pending_writes",
        "persisted",
        "persisting",
        "storage",
    )

    def __init__(self, storage: MemoryStorage, applied: int = 0) -> None:
        self.storage = storage
        last = storage.last_index
        self.last_index = last
        """A copy of `storage.last_index`, which is read very often."""
        self.last_replayed_index = last
        """The last index that this member *replays*: other members may have applied the entries up
        to it long ago. These entries were in the log at startup, or were already committed when
        they arrived. While the member catches up, this index can be higher than `last_index`."""
        self.persisted = last
        self.persisting = last
        self.applied = self.applying = max(applied, storage.offset)
        # Applied entries are committed, although the last HardState may not say so: a new commit
        # index alone isn't synced.
        self.committed = max(storage.hard_state.commit, self.applied)
        check(
            self.committed <= last,
            "commit index %d is beyond the last entry %d: the log has lost entries",
            self.committed,
            last,
        )
        self.pending_snapshot: Snapshot | None = None
        """A snapshot that was received but is not yet installed in the state machine."""
        self.is_snapshot_persisting = False
        self.pending_writes: deque[PendingWrite] = deque()

    # -- reading

    @property
    def first_index(self) -> int:
        return self.storage.first_index

    @property
    def last_term(self) -> int:
        term = self.storage.term(self.last_index)
        assert term is not None
        return term

    def term(self, index: int) -> int | None:
        """Return the term of an entry: 0 for index 0, None if it is compacted or doesn't exist."""
        return self.storage.term(index)

    def matches(self, index: int, term: int) -> bool:
        """Whether the entry at `index` is known to have the term `term`."""
        return self.storage.term(index) == term

    def is_up_to_date(self, index: int, term: int) -> bool:
        """Whether a candidate's log that ends at (index, term) is at least as up to date as this
        log (thesis §3.6.1).

        Unlike in etcd, a log that ends before this member's commit index never counts as up to
        date, even if its term is later. A member that was restarted from an earlier copy of its
        data can have such a log. As the leader, it would lack committed entries (spec/raft.md
        §5)."""
        return index >= self.committed and (term, index) >= (self.last_term, self.last_index)

    def entries_from(self, index: int, bytes_max: int, last: int | None = None) -> list[Entry]:
        """Return the entries from `index` on whose total size fits into `bytes_max`. If the first
        entry alone is larger than that, return only that entry. `last` is the highest index to
        include; the default is the end of the log."""
        entries = self.storage.slice(index, self.last_index if last is None else last)
        if len(entries) < 2 or entries_bytes(entries) <= bytes_max:
            return entries
        sizes = accumulate([len(entry.data) + ENTRY_OVERHEAD_BYTES for entry in entries])
        fitting = sum(1 for size in sizes if size <= bytes_max)
        return entries[: max(fitting, 1)]

    def last_index_with_term_up_to(self, index: int, term: int) -> int:
        """Search the log backwards from `index`, and return the first index whose term is at most
        `term` or is unknown.

        Leader and follower use it to skip whole terms when a follower's log differs
        (spec/raft.md §6).
        """
        while index > 0:
            local_term = self.storage.term(index)
            if local_term is None or local_term <= term:
                break
            index -= 1
        return index

    # -- appending

    def append(self, entries: Sequence[Entry]) -> None:
        self.storage.append(entries)
        self.last_index += len(entries)

    def merge(self, prev_index: int, entries: Sequence[Entry]) -> int:
        """Add the leader's `entries` to this log after `prev_index`, where the two logs are known
        to match. Return the index of the last of `entries`.

        Entries that the log already has are kept. The log is only truncated at an entry that
        conflicts with the leader's. Otherwise a delayed, shorter append would remove entries that
        this member has already acknowledged (spec/raft.md §6.1)."""
        last_new = prev_index + len(entries)
        if prev_index == self.last_index:  # Hot path: the usual case, without overlap.
            self.storage.append(entries)
            self.last_index = last_new
            return last_new
        for position, entry in enumerate(entries):
            if self.storage.term(entry.index) != entry.term:
                if entry.index <= self.last_index:
                    self.truncate_from(entry.index)
                self.append(entries[position:])
                break
        return last_new

    def truncate_from(self, index: int) -> None:
        """Remove the entry at `index` and all after it. Raises `InvariantViolation` if that entry
        is committed."""
        check(
            index > self.committed,
            "entry %d conflicts with the log, which is committed up to %d",
            index,
            self.committed,
        )
        self.storage.truncate_from(index)
        kept = index - 1
        self.last_index = kept
        self.last_replayed_index = min(self.last_replayed_index, kept)
        self.persisted = min(self.persisted, kept)
        self.persisting = min(self.persisting, kept)
        for write in self.pending_writes:
            write.last_index = min(write.last_index, kept)

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the whole log with a snapshot. No entries are applied until the state machine has
        installed the snapshot. Raises `InvariantViolation` if the snapshot's index is already
        committed."""
        check(
            snapshot.index > self.committed,
            "snapshot %d is too old: that index is already committed",
            snapshot.index,
        )
        self.storage.restore(snapshot)
        self.pending_snapshot = snapshot
        self.is_snapshot_persisting = False
        self.last_index = self.committed = snapshot.index
        # Neither the snapshot nor the log after it is on disk yet. So `persisted` goes back to the
        # last entry that was handed out for applying. No later entry is applied until the snapshot
        # is installed.
        self.persisted = self.persisting = min(self.persisted, self.applying)
        for write in self.pending_writes:
            write.last_index = min(write.last_index, self.persisted)

    # -- committing and applying

    def commit_to(self, index: int) -> bool:
        """Advance the commit index, which never decreases. Return whether it has changed. Raises
        `InvariantViolation` if the log ends before `index`."""
        if index <= self.committed:
            return False
        last = self.last_index
        if index > last:
            raise violation(
                "asked to commit %d but the log ends at %d: it has lost entries", index, last
            )
        self.committed = index
        return True

    @property
    def appliable(self) -> int:
        """Return the index of the last entry that may be applied now."""
        if self.pending_snapshot is not None:
            return self.applying
        return min(self.committed, self.persisted)

    def take_committed(self, bytes_max: int) -> list[Entry]:
        """Return the next committed entries to apply, and mark them as being applied."""
        last = self.appliable
        if last <= self.applying:
            return []
        entries = self.entries_from(self.applying + 1, bytes_max, last)
        self.applying += len(entries)
        return entries

    def applied_to(self, index: int) -> None:
        """Record that the state machine has reached `index`, through entries or a snapshot. Raises
        `InvariantViolation` if `index` goes backwards or wasn't handed out for applying."""
        snapshot = self.pending_snapshot
        if snapshot is not None:
            # `index` may belong to an older snapshot, which was being installed when the pending
            # snapshot arrived.
            self.applying = max(self.applying, index)
            if index >= snapshot.index:
                self.pending_snapshot = None
        if not self.applied <= index <= self.applying:
            raise violation(
                "entry %d is reported as applied, but the range that was handed out is %d..%d",
                index,
                self.applied,
                self.applying,
            )
        self.applied = index

    def has_unapplied_conf_change(self) -> bool:
        """Whether a committed configuration change isn't applied yet."""
        if self.applied >= self.committed:
            return False
        if self.pending_snapshot is not None:
            return True
        entries = self.storage.slice(self.applied + 1, self.committed)
        return any(entry.type is not EntryType.NORMAL for entry in entries)

    # -- local disk

    @property
    def last_pending_write(self) -> int:
        """Return the sequence number of the newest `Ready` that is still being written to disk, or
        0 if there is none."""
        return self.pending_writes[-1].number if self.pending_writes else 0

    def take_snapshot(self) -> Snapshot | None:
        """Return the snapshot that needs to be written, if any, and mark it as being written."""
        if self.pending_snapshot is None or self.is_snapshot_persisting:
            return None
        self.is_snapshot_persisting = True
        return self.pending_snapshot

    def take_unpersisted(self) -> list[Entry]:
        """Return the entries that need to be written, and mark them as being written."""
        first = max(self.persisting, self.storage.offset) + 1
        self.persisting = self.last_index
        return self.storage.slice(first, self.last_index) if first <= self.last_index else []

    def record_pending_write(self, number: int, term: int, vote: int) -> None:
        """Record that a disk write has started for the `Ready` with the sequence number `number`.
        The write covers the log up to its current end, and stores `term` and `vote`."""
        self.pending_writes.append(PendingWrite(number, self.last_index, term, vote))

    def finish_writes_up_to(self, number: int) -> PendingWrite | None:
        """Record that the disk writes of every `Ready` up to the sequence number `number` have
        finished. Return the newest of those writes, if any."""
        finished = None
        while self.pending_writes and self.pending_writes[0].number <= number:
            finished = self.pending_writes.popleft()
            self.persisted = max(self.persisted, finished.last_index)
        return finished
