"""Tests of `RawNode`: Readys, restarts, proposals, reads and messages (spec/raft.md)."""

from __future__ import annotations

import pytest

from kvserver.limits import APPEND_BYTES_MAX, PEER_STREAM_BYTES_MAX
from kvserver.raft.codec import decode_message, encode_message
from kvserver.raft.config import Config
from kvserver.raft.errors import DropReason, InvariantViolation, ProposalDropped
from kvserver.raft.rawnode import RawNode
from kvserver.raft.ready import Ready
from kvserver.raft.storage import MemoryStorage
from kvserver.raft.types import (
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MessageType,
    ReadState,
    Role,
    Snapshot,
    SoftState,
)
from tests.support.raft.text import parse_change

FIRST = Entry(1, 1, EntryType.NORMAL, b"")


def node(*voters: int, **settings: object) -> RawNode:
    storage = MemoryStorage(
        hard_state=HardState(1, 0, 1), entries=[FIRST], conf_state=ConfState(voters)
    )
    config = Config(1, random=lambda low, high: low, **settings)  # type: ignore[arg-type]
    return RawNode(config, storage, applied=1)


def work(member: RawNode) -> list[Ready]:
    """Process all Readys as if the disk wrote immediately, and return them."""
    done = []
    while member.has_ready():
        ready = member.ready()
        done.append(ready)
        member.persisted(ready.number)
        if ready.snapshot is not None:
            member.applied(ready.snapshot.index)
        if ready.committed_entries:
            member.applied(ready.committed_entries[-1].index)
    return done


def single_leader(**settings: object) -> RawNode:
    member = node(1, **settings)
    member.campaign()
    work(member)
    return member


def leader_of_three(**settings: object) -> RawNode:
    member = node(1, 2, 3, pre_vote=False, **settings)
    member.campaign()
    work(member)
    member.step(Message(MessageType.VOTE_RESPONSE, 1, 2, 2))
    work(member)
    member.step(Message(MessageType.APPEND_RESPONSE, 1, 2, 2, index=2))
    work(member)
    return member


def append(*entries: Entry, prev: int = 1, prev_term: int = 1, commit: int = 1) -> Message:
    return Message(
        MessageType.APPEND, 1, 2, 1, log_term=prev_term, index=prev, entries=entries, commit=commit
    )


def normal(index: int, term: int, data: bytes = b"") -> Entry:
    return Entry(index, term, EntryType.NORMAL, data)


class TestReady:
    def test_new_raw_node_has_no_pending_work(self) -> None:
        assert not node(1, 2, 3).has_ready()

    def test_sole_voter_leads_after_its_vote_is_on_disk(self) -> None:
        """Sole voter leads after its vote is on disk (spec/raft.md S21)."""
        member = node(1)
        member.campaign()
        vote = member.ready()
        assert vote.hard_state == HardState(2, 1, 1)
        assert vote.must_sync and not vote.entries
        assert member.role is Role.CANDIDATE
        member.persisted(vote.number)
        assert member.is_leader
        empty = member.ready()
        assert empty.entries == [normal(2, 2)]
        assert empty.soft_state == SoftState(1, Role.LEADER)
        assert empty.hard_state is None and empty.must_sync
        member.persisted(empty.number)
        committed = member.ready()
        assert committed.committed_entries == [normal(2, 2)]
        assert committed.hard_state == HardState(2, 1, 2)
        assert not committed.must_sync
        member.applied(2)
        assert not member.has_ready()

    def test_raw_node_returns_each_entry_and_message_only_once(self) -> None:
        member = leader_of_three()
        member.propose([b"a"])
        first = member.ready()
        assert first.entries and first.messages_now
        assert not member.has_ready()
        second = member.ready()
        assert not second.entries and not second.messages_now and second.hard_state is None

    def test_raw_node_returns_the_next_ready_batch_while_the_previous_one_is_being_written(
        self,
    ) -> None:
        member = single_leader()
        member.propose([b"a"])
        first = member.ready()
        member.propose([b"b"])
        second = member.ready()
        assert [entry.data for entry in second.entries] == [b"b"]
        assert member.committed == 2
        member.persisted(first.number)
        assert member.committed == 3
        assert [entry.data for entry in member.ready().committed_entries] == [b"a"]
        member.persisted(second.number)
        assert member.committed == 4

    def test_marking_a_ready_batch_as_persisted_also_marks_all_earlier_batches(self) -> None:
        member = single_leader()
        member.propose([b"a"])
        member.ready()
        member.propose([b"b"])
        second = member.ready()
        member.persisted(second.number)
        assert member.committed == 4
        member.persisted(second.number)
        assert member.committed == 4

    def test_raw_node_limits_the_committed_entries_returned_per_batch(self) -> None:
        member = single_leader(apply_bytes_max=1)
        member.propose([b"a", b"b", b"c"])
        rounds = [ready.committed_entries for ready in work(member)]
        assert [len(entries) for entries in rounds if entries] == [1, 1, 1]

    def test_change_of_only_the_commit_index_requires_no_fsync(self) -> None:
        member = node(1, 2, 3)
        member.step(append(normal(2, 1)))
        work(member)
        member.step(append(prev=2, commit=2))
        ready = member.ready()
        assert ready.hard_state == HardState(1, 0, 2)
        assert not ready.must_sync

    def test_append_response_waits_for_the_newest_pending_write(self) -> None:
        member = node(1, 2, 3)
        member.step(append(normal(2, 1)))
        first = member.ready()
        assert [message.type for message in first.messages_after_persist] == [
            MessageType.APPEND_RESPONSE
        ]
        assert first.after_persist == first.number
        member.step(append(normal(2, 1)))
        again = member.ready()
        assert not again.must_sync
        assert again.after_persist == first.number
        member.persisted(first.number)
        member.step(append(normal(2, 1)))
        assert member.ready().after_persist == 0

    def test_each_ready_batch_has_a_higher_sequence_number_than_the_previous_one(self) -> None:
        member = single_leader()
        numbers = [member.ready().number for _ in range(3)]
        assert numbers == [numbers[0], numbers[0] + 1, numbers[0] + 2]

    def test_reporting_an_applied_index_beyond_the_returned_committed_entries_is_fatal(
        self,
    ) -> None:
        with pytest.raises(InvariantViolation):
            single_leader().applied(9)

    def test_candidate_does_not_count_its_own_vote_from_an_earlier_term(self) -> None:
        """The vote of term 2 reaches the disk while the member is already campaigning in term 3."""
        member = node(1, pre_vote=False)
        member.campaign()
        first = member.ready()
        member.campaign()
        second = member.ready()
        member.persisted(first.number)
        assert member.role is Role.CANDIDATE
        member.persisted(second.number)
        assert member.is_leader and member.term == 3

    def test_raw_node_reports_term_leader_and_log_indexes_after_winning_an_election(self) -> None:
        member = single_leader()
        assert (member.id, member.term, member.leader) == (1, 2, 1)
        assert (member.last_index, member.committed, member.applied_index) == (2, 2, 2)
        assert member.conf_state == ConfState((1,))
        assert member.term_at(2) == 2 and member.term_at(3) is None
        assert member.storage.last_index == 2


class TestRestart:
    def test_committed_but_unapplied_entries_are_returned_again_after_a_restart(self) -> None:
        storage = MemoryStorage(
            hard_state=HardState(3, 2, 3),
            entries=[normal(1, 1), normal(2, 1), normal(3, 3), normal(4, 3)],
            conf_state=ConfState((1, 2, 3)),
        )
        member = RawNode(Config(1, random=max), storage, applied=1)
        ready = member.ready()
        assert [entry.index for entry in ready.committed_entries] == [2, 3]
        assert ready.hard_state is None and ready.entries == []

    def test_member_starts_from_a_snapshot(self) -> None:
        storage = MemoryStorage(
            snapshot=Snapshot(9, 2, ConfState((1,))),
            hard_state=HardState(2, 1, 9),
            entries=[normal(10, 2)],
        )
        member = RawNode(Config(1, random=max), storage)
        assert (member.applied_index, member.committed, member.last_index) == (9, 9, 10)
        member.campaign()
        work(member)
        assert member.is_leader and member.committed == 11


class TestProposals:
    @pytest.mark.parametrize(
        ("prepare", "reason"),
        [
            (lambda: node(1, 2, 3), DropReason.NO_LEADER),
            (lambda: _campaigning(), DropReason.CANDIDATE),
            (lambda: _transferring(), DropReason.TRANSFER),
            (lambda: _removed(), DropReason.REMOVED),
        ],
    )
    def test_dropped_proposal_reports_why_it_was_dropped(
        self, prepare: object, reason: DropReason
    ) -> None:
        member = prepare()  # type: ignore[operator]
        last = member.last_index
        with pytest.raises(ProposalDropped) as dropped:
            member.propose([b"a"])
        assert dropped.value.reason is reason
        assert member.last_index == last

    def test_hundreds_of_entries_can_be_proposed_together(self) -> None:
        member = single_leader()
        member.propose([b"%d" % n for n in range(500)])
        ready = member.ready()
        assert [entry.index for entry in ready.entries] == list(range(3, 503))
        assert {(entry.term, entry.type) for entry in ready.entries} == {(2, EntryType.NORMAL)}
        assert ready.entries[7].data == b"7"

    def test_forwarded_proposal_is_dropped_for_the_same_reasons_as_a_local_one(self) -> None:
        forwarded = Message(MessageType.PROPOSE, 1, 2, entries=(normal(0, 0, b"a"),))
        with pytest.raises(ProposalDropped):
            node(1, 2, 3).step(forwarded)

    def test_follower_forwards_proposals_to_the_leader(self) -> None:
        member = _following()
        member.propose([b"a", b"b"])
        (message,) = member.ready().messages_now
        assert (message.type, message.to, message.from_, message.term) == (
            MessageType.PROPOSE,
            2,
            1,
            0,
        )
        assert message.entries == (normal(0, 0, b"a"), normal(0, 0, b"b"))

    def test_append_is_limited_in_bytes_but_has_at_least_one_entry(self) -> None:
        member = leader_of_three(append_bytes_max=1)
        member.propose([b"a", b"b"])
        sent = [m for m in member.ready().messages_now if m.to == 2]
        assert [[entry.data for entry in m.entries] for m in sent] == [[b"a"]]
        member.step(Message(MessageType.APPEND_RESPONSE, 1, 2, 2, index=3))
        sent = [m for m in member.ready().messages_now if m.to == 2]
        assert [[entry.data for entry in m.entries] for m in sent][-1] == [b"b"]


def _campaigning() -> RawNode:
    member = node(1, 2, 3)
    member.campaign()
    return member


def _transferring() -> RawNode:
    member = leader_of_three()
    member.transfer_leader(2)
    return member


def _following(**settings: object) -> RawNode:
    member = node(1, 2, 3, **settings)
    member.step(append())
    work(member)
    return member


def _removed() -> RawNode:
    member = leader_of_three()
    member.apply_conf_change(parse_change("remove(1)"))
    return member


class TestReads:
    def test_sole_voter_answers_a_read_index_request_immediately(self) -> None:
        member = single_leader()
        member.read_index(b"r")
        assert member.ready().read_states == [ReadState(2, b"r")]

    def test_sole_voter_reads_at_once_only_after_it_has_applied_its_commit_index(self) -> None:
        member = single_leader()
        member.applied(2)
        assert member.is_read_index_applied()
        member.propose([b"x"])
        member.persisted(member.ready().number)
        member.ready()
        assert not member.is_read_index_applied()
        member.applied(3)
        assert member.is_read_index_applied()

    def test_sole_voter_answers_a_read_index_request_only_after_a_commit_in_its_term(self) -> None:
        """The commit index on disk may be lower than what was acknowledged."""
        member = node(1)
        member.campaign()
        member.persisted(member.ready().number)
        assert member.is_leader
        assert not member.is_read_index_applied()
        member.read_index(b"r")
        empty = member.ready()
        assert empty.read_states == []
        member.persisted(empty.number)
        assert member.ready().read_states == [ReadState(2, b"r")]

    def test_leader_of_several_voters_confirms_its_leadership_before_answering_a_read(self) -> None:
        assert not leader_of_three().is_read_index_applied()
        assert not node(1).is_read_index_applied()

    def test_read_index_message_without_a_context_is_ignored(self) -> None:
        member = leader_of_three()
        member.step(Message(MessageType.READ_INDEX, 1, 2))
        member.step(Message(MessageType.READ_INDEX_RESPONSE, 1, 2, 2, index=2))
        assert not member.has_ready()
        follower = _following()
        follower.step(Message(MessageType.READ_INDEX_RESPONSE, 1, 2, 1, index=1))
        assert not follower.has_ready()

    def test_pending_read_is_confirmed_if_removing_a_voter_shrinks_the_quorum_enough(self) -> None:
        member = leader_of_three()
        member.read_index(b"r")
        work(member)
        member.apply_conf_change(parse_change("remove(2)"))
        assert member.ready().read_states == []
        member.apply_conf_change(parse_change("remove(3)"))
        assert member.ready().read_states == [ReadState(2, b"r")]

    def test_heartbeat_response_with_an_invalid_context_confirms_no_read(self) -> None:
        member = leader_of_three()
        member.read_index(b"r")
        work(member)
        for context in (b"\x01", b"\x02" + bytes(7), b"\xff" * 8, b"\x01" + bytes(8)):
            member.step(Message(MessageType.HEARTBEAT_RESPONSE, 1, 2, 2, context=context))
        assert not any(ready.read_states for ready in work(member))


@pytest.mark.integration
class TestNetwork:
    def test_messages_without_a_term_are_dropped(self) -> None:
        """Only proposals and read requests are sent without a term (spec/raft-wire.md §1)."""
        member = _following()
        member.step(append(normal(2, 1))._replace(term=0))
        member.step(Message(MessageType.HEARTBEAT))
        assert not member.has_ready()

    @pytest.mark.parametrize(
        "kind",
        [
            MessageType.HUP,
            MessageType.BEAT,
            MessageType.UNREACHABLE,
            MessageType.SNAPSHOT_STATUS,
            MessageType.CHECK_QUORUM,
            MessageType.TRANSFER_LEADER,
            MessageType.STORAGE_APPEND,
            MessageType.STORAGE_APPLY_RESPONSE,
            MessageType.FORGET_LEADER,
        ],
    )
    def test_local_message_types_from_the_network_are_dropped(self, kind: MessageType) -> None:
        member = leader_of_three()
        before = member.status()
        member.step(Message(kind, 1, 2, 9))
        assert member.status() == before
        assert not member.has_ready()

    @pytest.mark.parametrize("kind", MessageType)
    @pytest.mark.parametrize(
        "prepare", [lambda: node(1, 2, 3), _following, _campaigning, leader_of_three]
    )
    def test_every_role_handles_every_message_type_without_an_error(
        self, prepare: object, kind: MessageType
    ) -> None:
        """The messages are empty, have the current term, and come from a member or an unknown
        sender."""
        member = prepare()  # type: ignore[operator]
        term = member.term
        for sender in (2, 9):
            try:
                member.step(Message(kind, 1, sender, member.term))
            except ProposalDropped:
                assert kind is MessageType.PROPOSE
            work(member)
        assert member.term >= term

    def test_malformed_appends_are_ignored(self) -> None:
        member = _following()
        member.step(append(normal(2, 1), normal(9, 1)))
        member.step(append(normal(5, 1)))
        assert not member.has_ready()
        assert member.last_index == 1

    def test_acknowledgement_beyond_the_leaders_log_is_ignored(self) -> None:
        member = leader_of_three()
        member.step(Message(MessageType.APPEND_RESPONSE, 1, 3, 2, index=99))
        assert member.status().progress[3].match == 0

    def test_leader_with_another_committed_entry_stops_the_member_without_a_repair(self) -> None:
        with pytest.raises(InvariantViolation, match="diverged") as caught:
            _following().step(Message(MessageType.APPEND, 1, 2, 5, log_term=4, index=1))
        assert caught.type is InvariantViolation

    def test_leader_with_a_shorter_log_and_a_later_term_stops_the_member(self) -> None:
        member = _following()
        entries = (normal(2, 1), normal(3, 1))
        member.step(Message(MessageType.APPEND, 1, 2, 1, 1, 1, entries, commit=3))
        with pytest.raises(InvariantViolation, match="diverged"):
            member.step(Message(MessageType.APPEND, 1, 2, 5, 1, 1, (normal(2, 5),)))

    def test_leader_with_a_shorter_log_of_the_same_term_stops_the_member(self) -> None:
        leader, member = leader_of_three(), _following()
        entries = tuple(normal(index, 2) for index in range(2, 100))
        member.step(Message(MessageType.APPEND, 1, 2, 2, 1, 1, entries, commit=99))
        leader.step(Message(MessageType.APPEND_RESPONSE, 1, 3, 2, index=99))
        (sent,) = leader.ready().messages_now
        with pytest.raises(InvariantViolation, match="diverged"):
            member.step(Message(sent.type, 1, 2, sent.term, sent.log_term, sent.index))

    def test_snapshot_replaces_only_uncommitted_entries_that_the_leader_lacks(self) -> None:
        leader, behind, intact = leader_of_three(), _following(), _following()
        leader.storage.create_snapshot(2, ConfState((1, 2, 3)))
        leader.storage.compact(2)
        leader.step(Message(MessageType.HEARTBEAT_RESPONSE, 1, 3, 2))
        (sent,) = leader.ready().messages_now
        restarted = MemoryStorage(
            snapshot=decode_message(encode_message(sent)).snapshot, entries=[normal(3, 3)]
        )
        snapshot = restarted.create_snapshot(3, ConfState((1, 2, 3)))
        sent = Message(sent.type, 1, 2, 3, snapshot=snapshot)
        behind.step(append(normal(2, 1), commit=1))
        behind.step(sent)
        assert behind.ready().snapshot == sent.snapshot
        intact.step(append(normal(2, 1), commit=2))
        with pytest.raises(InvariantViolation, match="diverged"):
            intact.step(sent)

    def test_snapshot_in_which_a_term_starts_elsewhere_is_fatal(self) -> None:
        voters, intact = ConfState((1, 2, 3)), _following()
        intact.step(Message(MessageType.APPEND, 1, 2, 2, 1, 1, (normal(2, 2),), commit=2))
        other = MemoryStorage(entries=[normal(1, 1), normal(2, 1), normal(3, 2)])
        sent = Message(MessageType.SNAPSHOT, 1, 2, 2, snapshot=other.create_snapshot(3, voters))
        with pytest.raises(InvariantViolation, match="diverged"):
            intact.step(sent)

    def test_heartbeat_with_a_commit_index_beyond_the_log_is_fatal(self) -> None:
        """Such a commit index means that this member has lost acknowledged entries
        (spec/raft.md §4)."""
        with pytest.raises(InvariantViolation, match="lost entries"):
            _following().step(Message(MessageType.HEARTBEAT, 1, 2, 1, commit=5))

    def test_transport_reports_about_unknown_members_are_ignored(self) -> None:
        member = leader_of_three()
        member.report_unreachable(9)
        member.report_snapshot(9, is_success=True)
        member.report_snapshot(2, is_success=True)
        assert not member.has_ready()

    def test_stale_leader_gets_no_response_without_check_quorum_and_pre_vote(self) -> None:
        member = node(1, 2, 3, pre_vote=False, check_quorum=False)
        member.step(Message(MessageType.HEARTBEAT, 1, 2, 5))
        work(member)
        member.step(Message(MessageType.HEARTBEAT, 1, 3, 4))
        assert not member.has_ready()


class TestStatus:
    def test_status_of_a_leader_includes_the_progress_of_members(self) -> None:
        status = leader_of_three().status()
        assert status.role is Role.LEADER
        assert status.progress[2].match == 2
        assert status.progress[3].is_paused
        assert (status.first_index, status.last_index, status.persisted) == (1, 2, 2)

    def test_status_of_a_follower_has_no_progress(self) -> None:
        status = node(1, 2, 3).status()
        assert (status.role, status.leader, status.progress) == (Role.FOLLOWER, 0, {})


@pytest.mark.parametrize(
    "entries",
    [
        [(3, 2), (3, 2)],
        [(2, 2), (7, 2), (4, 2)],
        [(2, 0)],
        [(2, 2), (3, 1)],
        [(2, 99)],
    ],
)
def test_append_with_impossible_indexes_or_terms_is_ignored(entries: list[tuple[int, int]]) -> None:
    member = node(1, 2, 3)
    last = member.last_index
    member.step(append(*(normal(index, term) for index, term in entries))._replace(term=2))
    assert member.last_index == last
    member.step(append(normal(2, 2))._replace(term=2))
    assert member.last_index == 2


@pytest.mark.parametrize(("term", "committed"), [(2, 9), (0, 1), (99, 1)])
def test_snapshot_with_an_impossible_term_is_ignored(term: int, committed: int) -> None:
    member, conf_state = node(1, 2, 3), ConfState((1, 2, 3))
    member.step(Message(MessageType.SNAPSHOT, 1, 2, 2, snapshot=Snapshot(9, term, conf_state)))
    assert member.committed == committed


def test_term_and_index_that_would_overflow_are_ignored() -> None:
    member = node(1, 2, 3)
    member.step(Message(MessageType.HEARTBEAT, 1, 2, 2**64 - 1))
    snapshot = Snapshot(2**64 - 1, 1, ConfState((1, 2, 3)))
    member.step(Message(MessageType.SNAPSHOT, 1, 2, 1, snapshot=snapshot))
    assert (member.term, member.last_index) == (1, 1)


def test_member_that_lost_its_log_campaigns_only_after_applying_a_later_term() -> None:
    entries = [FIRST, Entry(2, 3, EntryType.NORMAL, b"")]
    storage = MemoryStorage(
        hard_state=HardState(3, 0, 1), entries=entries, conf_state=ConfState((1,))
    )
    member = RawNode(Config(1, random=min, lost_term=2), storage, applied=1)
    member.campaign()
    member.step(Message(MessageType.TIMEOUT_NOW, to=1, from_=2, term=3))
    for _ in range(30):
        member.tick()
    assert member.is_repairing and member.role is Role.FOLLOWER
    member.step(Message(MessageType.HEARTBEAT, to=1, from_=2, term=3, commit=2))
    assert member.is_repairing
    work(member)
    member.campaign()
    assert not member.is_repairing and member.role is Role.CANDIDATE


def appends_to(member: RawNode, to: int) -> list[Message]:
    sent = [message for ready in work(member) for message in ready.messages_now]
    return [message for message in sent if (message.type, message.to) == (MessageType.APPEND, to)]


def test_backlog_is_sent_in_parts_that_fit_into_the_send_queue() -> None:
    member, fitting = leader_of_three(), PEER_STREAM_BYTES_MAX // APPEND_BYTES_MAX
    member.propose([bytes(APPEND_BYTES_MAX)] * 2 * fitting)
    received = []
    while appends := [message for message in appends_to(member, 2) if message.entries]:
        assert len(appends) < fitting
        received += [entry.index for message in appends for entry in message.entries]
        member.step(Message(MessageType.APPEND_RESPONSE, 1, 2, 2, index=received[-1]))
    assert received == list(range(3, 3 + 2 * fitting))


def test_large_probe_is_repeated_without_entries_until_the_follower_responds() -> None:
    member = leader_of_three()
    member.propose([bytes(APPEND_BYTES_MAX)])
    work(member)
    member.report_unreachable(2)
    for _ in range(3):
        member.step(Message(MessageType.HEARTBEAT_RESPONSE, 1, 2, 2))
    member.propose([b"x"])
    assert [len(message.entries) for message in appends_to(member, 2)] == [1, 0, 0]
    member.step(Message(MessageType.APPEND_RESPONSE, 1, 2, 2, index=2))
    assert [entry.index for sent in appends_to(member, 2) for entry in sent.entries] == [3, 4]
