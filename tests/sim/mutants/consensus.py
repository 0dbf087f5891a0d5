"""Bugs in raft, the writing of its log, and its requests for linearizable reads."""

from __future__ import annotations

import pytest

from kvserver.member.disk.wal_appender import WalAppender
from kvserver.member.reads import ReadIndexQueue, ReadRound
from kvserver.raft.rawnode import RawNode
from tests.sim import schedules
from tests.sim.mutants.mutant import Mutant, by_name
from tests.support.raft import mutants as raft_mutants


def forgets_earlier_attempts_of_a_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: each retry of a read invalidates the previous request, so slow responses never count."""
    request = ReadIndexQueue._request

    def forgetful(self: ReadIndexQueue, found: ReadRound, now: float) -> None:
        found.contexts.clear()
        request(self, found, now)

    monkeypatch.setattr(ReadIndexQueue, "_request", forgetful)


def repeats_a_read_with_its_context(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: all attempts of a read have one context, which only our own leader tolerates."""
    request = ReadIndexQueue._request

    def repeated(self: ReadIndexQueue, found: ReadRound, now: float) -> None:
        if found.contexts:
            found.requested_at = now
            self._node.read_index(found.contexts[0])
        else:
            request(self, found, now)

    monkeypatch.setattr(ReadIndexQueue, "_request", repeated)


def only_voter_reads_before_applying(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: an only voter assumes that it has applied everything that was acknowledged."""

    def is_read_index_applied(self: RawNode) -> bool:
        is_only_voter = self.is_leader and self.conf_state.voters == (self.id,)
        return is_only_voter and self.term_at(self.committed) == self.term

    monkeypatch.setattr(RawNode, "is_read_index_applied", is_read_index_applied)


def syncs_each_append_separately(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a follower has no group commit, so it falls behind a leader with a faster disk."""
    monkeypatch.setattr(WalAppender, "append", WalAppender.append_separately)


MUTANTS = by_name(
    Mutant(syncs_each_append_separately, schedule=schedules.load_on_unequal_disks, cluster_size=3),
    Mutant(repeats_a_read_with_its_context),
    Mutant(only_voter_reads_before_applying),
    Mutant(raft_mutants.votes_twice_in_a_term, 2, "InvariantViolation"),
    Mutant(raft_mutants.commits_an_entry_of_an_old_term, 40, "leader of term"),
    Mutant(raft_mutants.acknowledges_entries_that_are_not_on_disk, 1, "on disk"),
    Mutant(raft_mutants.requests_votes_before_its_own_is_on_disk, 1, "asks for votes"),
    Mutant(raft_mutants.starts_a_term_without_an_empty_entry, 1, "no progress"),
    Mutant(raft_mutants.reuses_the_id_of_a_read, schedule=schedules.read_at_a_replaced_leader),
    Mutant(
        raft_mutants.trusts_a_follower_without_a_majority,
        schedule=schedules.read_at_a_follower_of_a_replaced_leader,
    ),
    Mutant(forgets_earlier_attempts_of_a_read, schedule=schedules.read_on_a_slow_network),
    Mutant(raft_mutants.reads_before_a_commit_of_its_term, schedule=schedules.read_at_a_new_leader),
    Mutant(
        raft_mutants.reads_without_early_commits,
        schedule=schedules.read_at_a_leader_that_has_sent_an_early_commit_hint,
        cluster_size=3,
    ),
    Mutant(raft_mutants.sends_early_commit_hints_without_a_majority, 15, "lacks committed"),
    Mutant(
        raft_mutants.keeps_the_early_commit_index_of_another_term,
        schedule=schedules.leader_replaced_after_a_lost_early_commit_hint,
        cluster_size=3,
    ),
    Mutant(
        raft_mutants.truncates_committed_entries,
        1,
        "it has lost entries",
        faults=("reorder", "duplicate", "delay"),
        changes={"pause_seconds": 0.1},
    ),
    Mutant(
        raft_mutants.accepts_two_conf_changes_at_once,
        3,
        "before it has applied",
        faults=("membership", "crash"),
    ),
)
