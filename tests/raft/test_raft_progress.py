"""The leader's state of a follower, and the window (spec/raft.md §6.2-§6.4)."""

from __future__ import annotations

import pytest

from kvserver.raft.errors import InvariantViolation
from kvserver.raft.inflights import Inflights
from kvserver.raft.progress import Progress, ProgressState


def progress(next_index: int = 5, match: int = 0, window: int = 3) -> Progress:
    return Progress(next_index, Inflights(window), match)


def replicating(match: int = 4, window: int = 3) -> Progress:
    follower = progress(match + 1, match, window)
    follower.become_replicate()
    return follower


class TestInflights:
    def test_acknowledgement_frees_all_earlier_appends_in_the_inflight_window(self) -> None:
        inflights = Inflights(4)
        for last in (3, 5, 9):
            inflights.add(last)
        inflights.free_up_to(4)
        assert len(inflights) == 2
        inflights.free_up_to(9)
        assert len(inflights) == 0

    def test_old_acknowledgement_frees_nothing_in_the_inflight_window(self) -> None:
        inflights = Inflights(2)
        inflights.add(7)
        inflights.free_up_to(6)
        assert len(inflights) == 1

    def test_full_inflight_window_pauses_appends(self) -> None:
        inflights = Inflights(1)
        inflights.add(1)
        assert inflights.is_full
        with pytest.raises(InvariantViolation):
            inflights.add(2)

    def test_cleared_inflight_window_is_empty(self) -> None:
        inflights = Inflights(1)
        inflights.add(1)
        inflights.clear()
        assert not inflights.is_full


class TestProbe:
    def test_leader_sends_one_append_at_a_time_to_a_follower_in_probe_state(self) -> None:
        follower = progress()
        follower.record_sent_append(2, 0)
        assert follower.is_paused
        assert follower.next == 5

    def test_empty_append_does_not_pause_a_follower_in_probe_state(self) -> None:
        follower = progress()
        follower.record_sent_append(0, 0)
        assert not follower.is_paused

    def test_heartbeat_response_resumes_probing(self) -> None:
        follower = progress()
        follower.record_sent_append(1, 0)
        follower.resume()
        assert not follower.is_paused

    @pytest.mark.parametrize(
        ("rejected", "hint", "next_index"), [(4, 2, 3), (4, 9, 4), (4, 0, 1), (4, 4, 4)]
    )
    def test_rejected_append_lowers_the_next_index_to_the_followers_hint(
        self, rejected: int, hint: int, next_index: int
    ) -> None:
        follower = progress(5)
        follower.record_sent_append(1, 0)
        assert follower.maybe_step_back(rejected, hint)
        assert follower.next == next_index
        assert not follower.is_paused

    def test_next_index_stays_above_the_match_index(self) -> None:
        follower = progress(5, match=3)
        assert follower.maybe_step_back(4, 0)
        assert follower.next == 4

    def test_stale_rejection_does_not_change_the_next_index(self) -> None:
        """A rejection is stale if its index isn't that of the last probe (spec/raft.md §13.5)."""
        follower = progress(5)
        assert not follower.maybe_step_back(3, 1)
        assert follower.next == 5


class TestReplicate:
    def test_next_index_advances_on_send_until_the_window_is_full(self) -> None:
        follower = replicating(window=2)
        follower.record_sent_append(3, 0)
        assert (follower.next, follower.is_paused) == (8, False)
        follower.record_sent_append(1, 0)
        assert (follower.next, follower.is_paused) == (9, True)
        assert not follower.may_carry_entries

    def test_acknowledgement_resumes_appends_to_a_paused_follower(self) -> None:
        follower = replicating(window=1)
        follower.record_sent_append(3, 0)
        assert follower.record_match(7)
        follower.inflights.free_up_to(7)
        assert not follower.is_paused
        assert follower.may_carry_entries

    def test_full_inflight_window_allows_an_empty_append_only_after_a_heartbeat(self) -> None:
        """A heartbeat response allows one empty append (spec/raft.md S18)."""
        follower = replicating(window=1)
        follower.record_sent_append(1, 0)
        follower.resume()
        assert not follower.is_paused
        follower.record_sent_append(0, 0)
        assert follower.is_paused

    def test_outdated_acknowledgement_does_not_change_the_followers_progress(self) -> None:
        follower = replicating(match=4)
        assert not follower.record_match(4)
        assert not follower.record_match(2)
        assert follower.match == 4

    def test_append_rejected_above_the_match_index_makes_the_leader_resend_from_the_match_index(
        self,
    ) -> None:
        follower = replicating(match=4)
        follower.record_sent_append(5, 0)
        assert follower.maybe_step_back(9, 2)
        assert follower.next == 5

    def test_append_rejection_at_or_below_the_match_index_is_ignored(self) -> None:
        follower = replicating(match=4)
        follower.record_sent_append(5, 0)
        assert not follower.maybe_step_back(4, 2)
        assert follower.next == 10

    def test_entering_probe_state_sets_the_next_index_just_after_the_match_index(self) -> None:
        follower = replicating(match=4)
        follower.record_sent_append(5, 0)
        follower.become_probe()
        assert (follower.state, follower.next, len(follower.inflights)) == (
            ProgressState.PROBE,
            5,
            0,
        )


class TestSnapshot:
    def test_follower_gets_no_appends_while_a_snapshot_is_sent_to_it(self) -> None:
        follower = progress()
        follower.become_snapshot(10)
        assert follower.is_paused
        follower.resume()
        assert follower.is_paused
        assert follower.next == 11

    def test_successful_snapshot_makes_the_leader_probe_after_the_snapshot_index(self) -> None:
        """After a successful snapshot, probing starts with the next entry (spec/raft.md S12)."""
        follower = progress()
        follower.become_snapshot(10)
        follower.record_snapshot_result(is_success=True)
        assert (follower.state, follower.next, follower.is_paused) == (
            ProgressState.PROBE,
            11,
            True,
        )

    def test_failed_snapshot_makes_the_leader_probe_after_the_match_index(self) -> None:
        follower = progress()
        follower.become_snapshot(10)
        follower.record_snapshot_result(is_success=False)
        assert (follower.state, follower.next, follower.is_paused) == (ProgressState.PROBE, 1, True)

    def test_acknowledgement_beyond_a_pending_snapshot_advances_the_next_index(self) -> None:
        follower = progress()
        follower.become_snapshot(10)
        follower.record_match(12)
        follower.record_snapshot_result(is_success=True)
        assert follower.next == 13


class TestSentCommit:
    def test_leader_does_not_send_the_same_commit_index_to_a_follower_twice(self) -> None:
        follower = replicating(match=4)
        assert follower.may_lack_commit(3)
        follower.record_sent_commit(3)
        assert not follower.may_lack_commit(3)
        follower.record_sent_commit(2)
        assert not follower.may_lack_commit(3)

    def test_leader_does_not_send_a_commit_index_beyond_the_entries_it_has_sent(self) -> None:
        """A member cannot commit entries that it was not sent."""
        follower = replicating(match=4)
        follower.record_sent_commit(4)
        assert not follower.may_lack_commit(9)

    def test_rejected_append_lowers_the_commit_index_recorded_as_sent_to_the_follower(self) -> None:
        follower = progress(9, match=1)
        follower.record_sent_commit(8)
        follower.maybe_step_back(8, 3)
        assert follower.sent_commit == 3
