"""Bugs in raft, to be planted by monkeypatching before a cluster is built.

tests/raft/test_raft_mutants.py plants them in clusters of plain raft nodes, tests/sim/mutants in
complete simulated members.
"""

from __future__ import annotations

import pytest

from kvserver.raft import commits, election, leader, plan, replication, state, step
from kvserver.raft.log import RaftLog
from kvserver.raft.progress import ProgressState
from kvserver.raft.read_only import PendingRead, ReadOnly
from kvserver.raft.ready import Ready
from kvserver.raft.state import Raft
from kvserver.raft.types import EARLY_COMMIT, Entry, Message, MessageType

plan_ready = plan.plan_ready


def votes_twice_in_a_term(monkeypatch: pytest.MonkeyPatch) -> None:
    def vote_again(raft: Raft, message: Message) -> None:
        granted = raft.log.is_up_to_date(message.index, message.log_term)
        kind = MessageType(message.type + 1)
        if granted and message.type is MessageType.VOTE:
            raft.vote = message.from_
        term = message.term if granted else raft.term
        raft.send(Message(kind, to=message.from_, term=term, reject=not granted))

    monkeypatch.setitem(step._ANY_ROLE, MessageType.VOTE, vote_again)  # type: ignore[arg-type]


def commits_an_entry_of_an_old_term(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inject a bug: an entry of an earlier term is committed as soon as a majority has it
    (thesis §3.6.2)."""

    def commit_anything(raft: Raft) -> bool:
        return raft.log.commit_to(raft.tracker.committed_index())

    monkeypatch.setattr(replication, "maybe_commit", commit_anything)


def acknowledges_entries_that_are_not_on_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    def send_at_once(ready: Ready) -> list[plan.Step]:
        return [
            plan.SendMessages(s.messages) if isinstance(s, plan.SendAfterPersist) else s
            for s in plan_ready(ready)
        ]

    monkeypatch.setattr(plan, "plan_ready", send_at_once)


def requests_votes_before_its_own_is_on_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inject a bug: vote requests are sent before the candidate's vote is on disk. After a crash,
    it may vote for another candidate of the same term."""
    late = state._AFTER_PERSIST - {MessageType.VOTE}
    monkeypatch.setattr(state, "_AFTER_PERSIST", late)


def starts_a_term_without_an_empty_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(election, "_start_term", Raft.become_leader)


def reuses_the_id_of_a_read(monkeypatch: pytest.MonkeyPatch) -> None:
    def add(self: ReadOnly, from_: int, context: bytes, commit: int) -> None:
        self.requested = 1
        self._pending.append(PendingRead(1, from_, context, commit))

    monkeypatch.setattr(ReadOnly, "add", add)


def reads_before_a_commit_of_its_term(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inject a bug: a new leader serves reads before it knows which entries are committed
    (thesis §6.4)."""
    monkeypatch.setattr(replication, "has_committed_in_term", lambda raft: True)


def truncates_committed_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inject a bug: every append replaces the end of the log, even if it repeats older entries."""

    def merge(self: RaftLog, prev_index: int, entries: tuple[Entry, ...]) -> int:
        self.storage.truncate_from(prev_index + 1)
        self.last_index = prev_index
        self.persisted = min(self.persisted, prev_index)
        self.persisting = min(self.persisting, prev_index)
        self.append(entries)
        return prev_index + len(entries)

    monkeypatch.setattr(RaftLog, "merge", merge)


def accepts_two_conf_changes_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inject a bug: two conf changes can be pending, so that majorities may not overlap
    (thesis §4.1)."""
    monkeypatch.setattr(leader, "_may_change_configuration", lambda raft, entry: True)


def reads_without_early_commits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inject a bug: reads ignore entries that a follower may have committed after an early commit
    hint."""
    request_read = replication.request_read

    def ignore(raft: Raft, from_: int, context: bytes, sender_term: int = 0) -> None:
        early_commit_index, raft.early_commit_index = raft.early_commit_index, 0
        request_read(raft, from_, context, sender_term)
        raft.early_commit_index = early_commit_index

    monkeypatch.setattr(replication, "request_read", ignore)


def trusts_a_follower_without_a_majority(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inject a bug: any follower's read request confirms the leader, also among five voters."""
    monkeypatch.setattr(replication, "_is_majority", lambda raft, member: member != raft.id)


def sends_early_commit_hints_without_a_majority(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inject a bug: early commit hints are sent even if the leader and one follower are no
    majority."""

    def hint_anything_on_disk(raft: Raft, to: int) -> Message | None:
        progress, index = raft.tracker.progress.get(to), raft.log.persisted
        if progress is None or progress.state is not ProgressState.REPLICATE:
            return None
        if index >= progress.next:
            return None
        raft.early_commit_index = index
        kind, term = MessageType.APPEND, raft.log.term(index) or 0
        return Message(kind, to, raft.id, raft.term, term, index, context=EARLY_COMMIT)

    monkeypatch.setattr(commits, "early_commit_hint", hint_anything_on_disk)


def keeps_the_early_commit_index_of_another_term(monkeypatch: pytest.MonkeyPatch) -> None:
    reset = Raft._reset

    def keep(self: Raft, term: int) -> None:
        early_commit_index = self.early_commit_index
        reset(self, term)
        self.early_commit_index = early_commit_index

    monkeypatch.setattr(Raft, "_reset", keep)
