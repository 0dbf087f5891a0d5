"""The log and its cursors (spec/raft.md §2, §6.1; thesis §3.5)."""

from __future__ import annotations

from itertools import accumulate

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.raft.errors import InvariantViolation
from kvserver.raft.log import RaftLog
from kvserver.raft.storage import MemoryStorage
from kvserver.raft.types import (
    ENTRY_OVERHEAD_BYTES,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Snapshot,
    entries_bytes,
)

CONF = ConfState((1, 2, 3))


def entries(*terms: int, first: int = 1, data: bytes = b"") -> list[Entry]:
    return [Entry(first + i, term, EntryType.NORMAL, data) for i, term in enumerate(terms)]


def log(*terms: int, commit: int = 0, applied: int = 0, snapshot: int = 0) -> RaftLog:
    """Return a log with entries of these terms, optionally after a snapshot of term 1."""
    storage = MemoryStorage(
        snapshot=Snapshot(snapshot, 1, CONF) if snapshot else None,
        hard_state=HardState(9, 0, max(commit, snapshot)),
        entries=entries(*terms, first=snapshot + 1),
        conf_state=CONF,
    )
    return RaftLog(storage, applied)


def terms(log: RaftLog) -> list[int]:
    return [entry.term for entry in log.storage.entries]


class TestStorage:
    def test_log_returns_the_term_of_every_index_from_the_snapshot_to_the_last_entry(self) -> None:
        storage = log(2, 3, snapshot=5).storage
        assert [storage.term(index) for index in range(4, 9)] == [None, 1, 2, 3, None]

    def test_index_0_has_term_0(self) -> None:
        assert MemoryStorage().term(0) == 0

    def test_log_compaction_keeps_the_term_of_the_last_compacted_entry(self) -> None:
        storage = log(2, 3, 4).storage
        storage.create_snapshot(2, CONF)
        storage.compact(2)
        assert (storage.first_index, storage.last_index) == (3, 3)
        assert storage.term(2) == 3
        with pytest.raises(InvariantViolation, match="compacted"):
            storage.slice(2, 3)
        storage.compact(1)
        assert storage.first_index == 3

    def test_snapshot_can_be_created_twice_at_the_same_index(self) -> None:
        storage = log(2, 3, 4).storage
        storage.create_snapshot(2, CONF)
        storage.compact(2)
        again = storage.create_snapshot(2, CONF, b"more")
        assert again == Snapshot(2, 3, CONF, b"more", term_starts=((2, 1), (3, 2)))

    def test_log_cannot_be_compacted_beyond_its_snapshot(self) -> None:
        storage = log(2, 3, 4).storage
        with pytest.raises(InvariantViolation, match="up to 2: the snapshot ends at 0"):
            storage.compact(2)

    def test_snapshot_index_must_be_in_the_log(self) -> None:
        storage = log(2, 3, 4).storage
        storage.create_snapshot(2, CONF)
        with pytest.raises(InvariantViolation):
            storage.create_snapshot(1, CONF)
        with pytest.raises(InvariantViolation):
            storage.create_snapshot(9, CONF)

    def test_gap_between_entries_is_fatal(self) -> None:
        with pytest.raises(InvariantViolation):
            MemoryStorage(entries=entries(1, first=2))
        with pytest.raises(InvariantViolation):
            log(1).storage.append(entries(1, first=3))

    def test_empty_append_changes_nothing(self) -> None:
        storage = log(1).storage
        storage.append([])
        assert storage.last_index == 1


class TestRestart:
    def test_entries_read_from_disk_count_as_persisted(self) -> None:
        read = log(1, 1, 2, commit=2)
        assert (read.persisted, read.persisting, read.committed, read.applied) == (3, 3, 2, 0)
        assert read.take_unpersisted() == []

    def test_applied_entries_count_as_committed_after_a_restart(self) -> None:
        assert log(1, 1, 2, commit=1, applied=3).committed == 3

    def test_snapshot_counts_as_applied_after_a_restart(self) -> None:
        read = log(2, snapshot=5)
        assert (read.applied, read.committed, read.first_index) == (5, 5, 6)

    def test_commit_index_beyond_the_last_entry_is_fatal(self) -> None:
        with pytest.raises(InvariantViolation, match="lost entries"):
            log(1, commit=2)


class TestMerge:
    @pytest.mark.parametrize(
        ("ours", "prev", "theirs", "result"),
        [
            ([1, 1], 2, [2, 2], [1, 1, 2, 2]),
            ([1, 1, 2], 1, [1], [1, 1, 2]),
            ([1, 1, 2], 1, [1, 2, 2], [1, 1, 2, 2]),
            ([1, 1, 2], 1, [1, 3], [1, 1, 3]),
            ([1, 1, 2, 2], 1, [3], [1, 3]),
            ([1, 1], 2, [], [1, 1]),
            ([], 0, [1], [1]),
        ],
    )
    def test_append_replaces_entries_from_the_first_conflict_on(
        self, ours: list[int], prev: int, theirs: list[int], result: list[int]
    ) -> None:
        """Matching entries are kept, and a shorter append never truncates (spec/raft.md §6.1.2)."""
        merged = log(*ours)
        assert merged.merge(prev, entries(*theirs, first=prev + 1)) == prev + len(theirs)
        assert terms(merged) == result
        assert merged.last_index == len(result)

    def test_conflicting_entry_at_or_below_the_commit_index_is_fatal(self) -> None:
        with pytest.raises(InvariantViolation, match="conflicts"):
            log(1, 1, commit=2).merge(1, entries(2, first=2))

    def test_entry_matches_the_log_only_if_both_index_and_term_are_equal(self) -> None:
        assert log(1, 2).matches(2, 2)
        assert log().matches(0, 0)
        assert not log(1, 2).matches(2, 1)
        assert not log(1, 2).matches(3, 2)


class TestConflictSearch:
    @pytest.mark.parametrize(
        ("index", "term", "found"), [(9, 6, 9), (8, 3, 3), (8, 2, 1), (9, 0, 0), (5, 4, 5)]
    )
    def test_conflict_search_returns_the_last_index_whose_term_is_at_most_the_given_term(
        self, index: int, term: int, found: int
    ) -> None:
        """The log is that of scenario S07 in spec/raft.md §11."""
        s07 = log(1, 3, 3, 4, 4, 5, 5, 5, 6)
        assert s07.last_index_with_term_up_to(index, term) == found

    def test_conflict_search_stops_at_compacted_entries(self) -> None:
        compacted = log(5, 5, snapshot=4)
        assert compacted.last_index_with_term_up_to(6, 0) == 3


class TestUpToDate:
    @pytest.mark.parametrize(
        ("index", "term", "is_up_to_date"),
        [(2, 2, True), (3, 2, True), (1, 2, False), (9, 1, False), (1, 3, True)],
    )
    def test_log_with_the_higher_last_term_or_more_entries_is_more_up_to_date(
        self, index: int, term: int, is_up_to_date: bool
    ) -> None:
        """Logs are compared by term, then by length (thesis §3.6.1)."""
        assert log(1, 2).is_up_to_date(index, term) is is_up_to_date


class TestSizes:
    def test_reading_entries_returns_one_even_if_it_exceeds_the_size_limit(self) -> None:
        big = log()
        big.append(entries(1, 1, 1, data=bytes(100)))
        assert len(big.entries_from(1, bytes_max=1)) == 1
        assert len(big.entries_from(1, bytes_max=2 * (100 + ENTRY_OVERHEAD_BYTES))) == 2
        assert len(big.entries_from(2, bytes_max=10**6)) == 2

    def test_size_of_entries_includes_a_fixed_overhead(self) -> None:
        assert entries_bytes(entries(1, 1, data=b"abc")) == 2 * (3 + ENTRY_OVERHEAD_BYTES)


class TestCommitAndApply:
    def test_commit_index_never_decreases_or_exceeds_the_last_entry(self) -> None:
        committed = log(1, 1, commit=2)
        assert not committed.commit_to(1)
        assert committed.committed == 2
        with pytest.raises(InvariantViolation, match="ends at 2"):
            committed.commit_to(3)

    def test_only_persisted_entries_are_returned_to_be_applied(self) -> None:
        """An entry must be on the local disk before it is applied (spec/raft.md §2)."""
        applying = log()
        applying.append(entries(1, 1))
        applying.commit_to(2)
        assert applying.take_committed(10**6) == []
        applying.take_unpersisted()
        applying.record_pending_write(1, 1, 0)
        applying.finish_writes_up_to(1)
        assert applying.take_committed(10**6) == entries(1, 1)
        assert applying.take_committed(10**6) == []

    def test_committed_entries_are_returned_in_parts_of_limited_size(self) -> None:
        applying = log(1, 1, 1, commit=3)
        assert [len(applying.take_committed(1)) for _ in range(4)] == [1, 1, 1, 0]

    def test_reporting_an_entry_as_applied_before_the_log_returned_it_is_fatal(self) -> None:
        applying = log(1, 1, commit=2)
        with pytest.raises(InvariantViolation, match="handed out"):
            applying.applied_to(1)
        applying.take_committed(10**6)
        applying.applied_to(2)
        with pytest.raises(InvariantViolation, match="handed out"):
            applying.applied_to(1)

    def test_log_reports_an_unapplied_conf_change_only_after_it_is_committed(self) -> None:
        waiting = log(1, 1, commit=1)
        waiting.append([Entry(3, 1, EntryType.CONF_CHANGE, b"")])
        assert not waiting.has_unapplied_conf_change()
        waiting.commit_to(3)
        assert waiting.has_unapplied_conf_change()


class TestPendingWrites:
    def test_several_disk_writes_can_be_in_progress_and_finish_in_order(self) -> None:
        writing = log()
        for number in (1, 2, 3):
            writing.append(entries(1, first=number))
            assert len(writing.take_unpersisted()) == 1
            writing.record_pending_write(number, 1, 0)
        assert writing.last_pending_write == 3
        finished = writing.finish_writes_up_to(2)
        assert finished is not None and finished.number == 2
        assert writing.persisted == 2
        assert writing.finish_writes_up_to(2) is None
        writing.finish_writes_up_to(3)
        assert (writing.persisted, writing.last_pending_write) == (3, 0)

    def test_disk_write_finishing_after_a_truncation_does_not_mark_new_entries_as_persisted(
        self,
    ) -> None:
        replaced = log(1)
        replaced.append(entries(2, 2, first=2))
        replaced.take_unpersisted()
        replaced.record_pending_write(1, 2, 0)
        replaced.merge(1, entries(3, first=2))
        assert replaced.take_unpersisted() == entries(3, first=2)
        replaced.record_pending_write(2, 3, 0)
        replaced.finish_writes_up_to(1)
        assert replaced.persisted == 1
        replaced.finish_writes_up_to(2)
        assert replaced.persisted == 2

    def test_disk_write_finishing_after_a_truncation_does_not_mark_an_identical_entry_persisted(
        self,
    ) -> None:
        """Entry 2 is written with term 2, then 3, then 2 again. Only the third write counts."""
        back = log(1)
        for number, term in ((1, 2), (2, 3), (3, 2)):
            back.merge(1, entries(term, first=2))
            back.take_unpersisted()
            back.record_pending_write(number, 4, 0)
        assert terms(back) == [1, 2]
        back.finish_writes_up_to(2)
        assert back.persisted == 1
        back.finish_writes_up_to(3)
        assert back.persisted == 2


class TestRestore:
    def test_received_snapshot_replaces_the_log_and_stays_pending_until_it_is_installed(
        self,
    ) -> None:
        """No entry is applied until the snapshot is installed (spec/raft.md §6.4)."""
        restored = log(1, 1, 1, commit=2, applied=2)
        snapshot = Snapshot(9, 4, CONF)
        restored.restore(snapshot)
        assert (restored.first_index, restored.last_index, restored.committed) == (10, 9, 9)
        assert restored.last_term == 4
        assert restored.has_unapplied_conf_change()
        assert restored.take_snapshot() == snapshot
        assert restored.take_snapshot() is None
        restored.append(entries(4, first=10))
        restored.commit_to(10)
        assert restored.take_unpersisted() == entries(4, first=10)
        restored.record_pending_write(1, 4, 0)
        restored.finish_writes_up_to(1)
        assert restored.take_committed(10**6) == []
        restored.applied_to(9)
        assert restored.take_committed(10**6) == entries(4, first=10)

    def test_write_that_started_before_a_snapshot_does_not_advance_the_persisted_index(
        self,
    ) -> None:
        restored = log(1, commit=1, applied=1)
        restored.append(entries(1, 1, first=2))
        restored.take_unpersisted()
        restored.record_pending_write(1, 1, 0)
        restored.restore(Snapshot(9, 4, CONF))
        restored.finish_writes_up_to(1)
        assert restored.persisted == 1

    def test_second_snapshot_can_arrive_before_the_first_is_installed(self) -> None:
        restored = log()
        restored.restore(Snapshot(5, 1, CONF))
        restored.take_snapshot()
        restored.restore(Snapshot(9, 4, CONF))
        assert restored.take_snapshot() == Snapshot(9, 4, CONF)
        restored.applied_to(9)
        assert restored.pending_snapshot is None

    def test_first_snapshot_can_be_installed_after_the_second_arrived(self) -> None:
        restored = log()
        restored.restore(Snapshot(5, 1, CONF))
        restored.take_snapshot()
        restored.restore(Snapshot(9, 4, CONF))
        restored.applied_to(5)
        assert restored.applied == 5
        assert restored.pending_snapshot == Snapshot(9, 4, CONF)
        restored.applied_to(9)
        assert (restored.applied, restored.pending_snapshot) == (9, None)

    def test_restoring_a_snapshot_at_the_commit_index_is_fatal(self) -> None:
        with pytest.raises(InvariantViolation, match="old"):
            log(1, 1, commit=2).restore(Snapshot(2, 1, CONF))


term_steps = st.lists(st.integers(0, 1), max_size=4)


@pytest.mark.integration
@given(term_steps, term_steps, st.integers(0, 4), st.integers(0, 4))
def test_merged_log_equals_the_log_that_the_rule_of_the_paper_gives(
    common_steps: list[int], new_steps: list[int], repeated: int, stale: int
) -> None:
    """The leader repeats some entries, and the follower may have stale ones after them."""
    common = list(accumulate(common_steps, initial=1))
    new = list(accumulate(new_steps, initial=common[-1] + 1))[1:]
    follower = log(*common, *[common[-1]] * stale)
    expected = common + new if new else terms(follower)
    prev_index = max(len(common) - repeated, 0)
    sent = entries(*common, *new)[prev_index:]
    assert follower.merge(prev_index, sent) == len(common + new)
    assert (terms(follower), follower.last_index) == (expected, len(expected))
