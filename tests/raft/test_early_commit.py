"""Early commit hints: an entry on the disks of the leader and a follower is committed if the two
are a majority (raft/commits.py `early_commit_hint`)."""

from __future__ import annotations

import pytest

from kvserver.raft.config import Config
from kvserver.raft.rawnode import RawNode
from kvserver.raft.ready import Ready
from kvserver.raft.storage import MemoryStorage
from kvserver.raft.types import (
    EARLY_COMMIT,
    SUPPORTS_EARLY_COMMIT,
    ConfChange,
    ConfChangeSingle,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MessageType,
    Role,
)

LEADER, OTHER, THIRD = 1, 2, 3


def node(member: int, state: ConfState, **settings: bool) -> RawNode:
    config = Config(
        id=member,
        random=lambda low, high: low,
        pre_vote=False,
        check_quorum=False,
        broadcasts_commits=False,
        **settings,
    )
    return RawNode(config, MemoryStorage(conf_state=state))


class Pair:
    """A leader whose disk writes immediately, and an up-to-date follower `other`. The third member
    doesn't respond. Messages are queued until `deliver` is called."""

    def __init__(
        self, voters: tuple[int, ...] = (LEADER, OTHER, THIRD), learners: tuple[int, ...] = ()
    ) -> None:
        state = ConfState(voters, learners)
        self.leader, self.other = node(LEADER, state), node(OTHER, state)
        self.sent: list[Message] = []
        self.applied: list[bytes] = []
        self.leader.campaign()
        self.run_leader()
        for voter in voters[1:]:
            self.leader.step(Message(MessageType.VOTE_RESPONSE, LEADER, voter, self.leader.term))
        self.run_leader()
        self.deliver(OTHER)
        self.write(self.other)
        self.deliver(LEADER)
        for voter in voters[2:]:
            self.acknowledge(voter)
        self.run_leader()
        self.sent.clear()

    def run_leader(self) -> None:
        """Process all Readys of the leader."""
        while self.leader.has_ready():
            ready = self.leader.ready()
            self.sent += ready.messages_now
            if ready.must_sync:
                self.leader.persisted(ready.number)
            self.sent += ready.messages_after_persist
            if ready.committed_entries:
                self.leader.applied(ready.committed_entries[-1].index)

    def write(self, node: RawNode) -> None:
        """Write everything to the node's disk and apply what is committed."""
        while node.has_ready():
            self.finish_ready(node, node.ready())

    def finish_ready(self, node: RawNode, ready: Ready) -> None:
        if ready.must_sync:
            node.persisted(ready.number)
        self.sent += ready.messages_now + ready.messages_after_persist
        for entry in ready.committed_entries:
            if entry.data:
                self.applied.append(entry.data)
            node.applied(entry.index)

    def deliver(self, to: int) -> None:
        node = self.leader if to == LEADER else self.other
        for message in [message for message in self.sent if message.to == to]:
            self.sent.remove(message)
            node.step(message)

    def acknowledge(self, member: int) -> None:
        kind, index = MessageType.APPEND_RESPONSE, self.leader.last_index
        self.leader.step(Message(kind, LEADER, member, self.leader.term, index=index))

    def put(self, data: bytes = b"x") -> int:
        """Propose an entry, write it to the leader's disk and queue its appends. Return its
        index."""
        self.leader.propose([data])
        self.run_leader()
        assert self.leader.committed < self.leader.last_index
        return self.leader.last_index

    def early_commit_hint(self, to: int = OTHER) -> Message:
        message = self.leader.early_commit_hint(to)
        assert message is not None
        return message


@pytest.fixture
def pair() -> Pair:
    return Pair()


def test_follower_allowed_to_commit_early_commits_an_entry_after_writing_it(pair: Pair) -> None:
    index = pair.put()
    message = pair.early_commit_hint()
    assert message == Message(
        MessageType.APPEND, OTHER, LEADER, 1, 1, index, commit=index - 1, context=EARLY_COMMIT
    )
    pair.deliver(OTHER)
    ready = pair.other.ready()
    pair.other.step(message)
    assert pair.other.committed == index - 1, "its own disk does not have it yet"
    pair.finish_ready(pair.other, ready)
    assert pair.other.committed == index
    pair.write(pair.other)
    assert pair.applied == [b"x"]
    assert pair.leader.committed == index - 1, "the response is not delivered yet"
    pair.deliver(LEADER)
    assert pair.leader.committed == index


def test_follower_commits_an_already_written_entry_as_soon_as_early_commit_is_allowed(
    pair: Pair,
) -> None:
    index = pair.put()
    pair.deliver(OTHER)
    pair.write(pair.other)
    assert pair.applied == []
    pair.other.step(pair.early_commit_hint())
    assert pair.other.committed == index
    pair.write(pair.other)
    assert pair.applied == [b"x"]


def test_follower_commits_early_only_when_the_term_is_on_its_disk_too() -> None:
    """A torn write has kept an entry of term 2, but not that term. After another crash, a late
    append of term 1 would replace the entry, so the disk doesn't count towards a majority yet."""
    first, kept = Entry(1, 1, EntryType.NORMAL, b""), Entry(2, 2, EntryType.NORMAL, b"x")

    def restarted() -> RawNode:
        voters, config = ConfState((LEADER, OTHER, THIRD)), Config(id=OTHER, random=min)
        disk = MemoryStorage(
            hard_state=HardState(1, 0, 1), entries=[first, kept], conf_state=voters
        )
        return RawNode(config, disk, applied=1)

    follower = restarted()
    follower.step(Message(MessageType.APPEND, OTHER, THIRD, 1, 1, 1, (first._replace(index=2),)))
    assert follower.term_at(2) == 1

    follower = restarted()
    follower.step(Message(MessageType.APPEND, OTHER, LEADER, 2, 2, 2, context=EARLY_COMMIT))
    ready = follower.ready()
    assert not ready.committed_entries
    follower.persisted(ready.number)
    assert follower.ready().committed_entries == [kept]


def test_permission_to_commit_an_entry_early_does_not_cover_later_entries(pair: Pair) -> None:
    first = pair.put(b"1")
    message = pair.early_commit_hint()
    pair.put(b"2")
    pair.deliver(OTHER)
    pair.write(pair.other)
    pair.other.step(message)
    assert pair.other.committed == first


def test_follower_with_a_different_log_does_not_commit_early(pair: Pair) -> None:
    """The logs differ because the append with the entry was lost."""
    index = pair.put()
    pair.sent.clear()
    pair.other.step(pair.early_commit_hint())
    pair.write(pair.other)
    assert pair.other.committed < index
    assert [message.reject for message in pair.sent] == [True]


def test_permission_to_commit_early_from_an_earlier_term_is_ignored(pair: Pair) -> None:
    pair.put()
    message = pair.early_commit_hint()
    pair.deliver(OTHER)
    ready = pair.other.ready()
    pair.other.step(message)
    pair.other.step(Message(MessageType.HEARTBEAT, OTHER, THIRD, term=2))
    before = pair.other.committed
    pair.finish_ready(pair.other, ready)
    assert pair.other.committed == before
    pair.other.step(message)
    pair.write(pair.other)
    assert pair.other.committed == before, "the sender is no longer the leader"


def test_read_index_includes_entries_that_followers_may_have_committed_early(pair: Pair) -> None:
    """The follower may already have applied a hinted entry and responded to its client."""
    index = pair.put()
    assert pair.leader.observable_commit_index == index - 1
    pair.early_commit_hint()
    assert pair.leader.observable_commit_index == index
    pair.leader.read_index(b"r")
    pair.run_leader()
    (context,) = {m.context for m in pair.sent if m.type is MessageType.HEARTBEAT}
    kind = MessageType.HEARTBEAT_RESPONSE
    pair.leader.step(Message(kind, LEADER, THIRD, 1, context=context))
    ready = pair.leader.ready()
    assert [(read.index, read.context) for read in ready.read_states] == [(index, b"r")]
    assert pair.leader.committed == index - 1


def test_new_term_resets_the_early_commit_index(pair: Pair) -> None:
    pair.put()
    pair.early_commit_hint()
    pair.leader.step(Message(MessageType.HEARTBEAT, LEADER, THIRD, term=2))
    assert pair.leader.observable_commit_index == pair.leader.committed


def test_leader_sends_the_permission_to_commit_early_once_per_index(pair: Pair) -> None:
    pair.put()
    pair.early_commit_hint()
    assert pair.leader.early_commit_hint(OTHER) is None
    pair.put()
    pair.early_commit_hint()


def test_leader_sends_no_permission_to_commit_early_for_a_committed_entry(pair: Pair) -> None:
    pair.put()
    pair.acknowledge(THIRD)
    assert pair.leader.early_commit_hint(OTHER) is None


def test_followers_may_not_commit_early_before_the_leader_has_written_the_entry(pair: Pair) -> None:
    pair.leader.propose([b"x"])
    ready = pair.leader.ready()
    assert pair.leader.early_commit_hint(OTHER) is None
    pair.leader.persisted(ready.number)
    pair.early_commit_hint()


def test_unreachable_follower_gets_no_permission_to_commit_early(pair: Pair) -> None:
    pair.put()
    pair.leader.report_unreachable(OTHER)
    assert pair.leader.early_commit_hint(OTHER) is None, "its log is unknown"


def test_new_leader_allows_no_early_commit_until_its_first_entry_is_applied(pair: Pair) -> None:
    """Entries of an earlier term may still be replaced, and may change the voters
    (thesis §3.6.2, §4.1)."""
    found = pair.put()
    leader = pair.leader
    leader.step(Message(MessageType.HEARTBEAT, LEADER, THIRD, term=2))
    pair.write(leader)
    leader.campaign()
    pair.write(leader)
    leader.step(Message(MessageType.VOTE_RESPONSE, LEADER, OTHER, leader.term))
    assert leader.role is Role.LEADER
    kind, term = MessageType.APPEND_RESPONSE, leader.term
    leader.step(Message(kind, LEADER, OTHER, term, index=found))
    assert leader.early_commit_hint(OTHER) is None
    pair.write(leader)
    assert leader.early_commit_hint(OTHER) is None
    leader.step(Message(kind, LEADER, OTHER, term, index=leader.last_index))
    pair.run_leader()
    pair.put()
    pair.early_commit_hint()


@pytest.mark.parametrize(
    ("voters", "learners", "is_hinted"),
    [
        ((1, 2), (), True),
        ((1, 2, 3), (4,), True),
        ((1, 2, 3, 4), (), False),
        ((1, 2, 3, 4, 5), (), False),
        ((1, 3), (2,), False),
    ],
)
def test_followers_may_commit_early_only_if_two_voters_are_a_majority(
    voters: tuple[int, ...], learners: tuple[int, ...], is_hinted: bool
) -> None:
    pair = Pair(voters, learners)
    pair.put()
    assert (pair.leader.early_commit_hint(OTHER) is not None) is is_hinted
    assert pair.leader.early_commit_hint(9) is None, "not a member"


@pytest.mark.parametrize("is_joint", [True, False])
def test_followers_may_not_commit_early_during_a_configuration_change(
    pair: Pair, is_joint: bool
) -> None:
    single = ConfChangeSingle(ConfChangeType.ADD_NODE, 4)
    change = ConfChangeV2((single, ConfChangeSingle(ConfChangeType.REMOVE_NODE, THIRD)))
    pair.leader.propose_conf_change(
        change if is_joint else ConfChange(1, ConfChangeType.REMOVE_NODE, THIRD)
    )
    pair.run_leader()
    assert pair.leader.early_commit_hint(OTHER) is None
    if is_joint:
        pair.acknowledge(OTHER)
        pair.leader.apply_conf_change(change)
        pair.run_leader()
        pair.put()
        assert pair.leader.conf_state.voters_outgoing
        assert pair.leader.early_commit_hint(OTHER) is None


def test_follower_sends_no_permission_to_commit_early(pair: Pair) -> None:
    assert pair.other.early_commit_hint(LEADER) is None


def test_empty_append_with_an_unknown_context_commits_nothing_early(pair: Pair) -> None:
    index = pair.put()
    pair.deliver(OTHER)
    pair.other.step(pair.early_commit_hint()._replace(context=b"unknown"))
    pair.write(pair.other)
    assert pair.other.committed == index - 1


@pytest.mark.parametrize("supports_early_commit", [True, False])
def test_follower_announces_its_early_commit_support_in_forwarded_proposals(
    supports_early_commit: bool,
) -> None:
    other = node(
        OTHER, ConfState((LEADER, OTHER, THIRD)), supports_early_commit=supports_early_commit
    )
    other.step(Message(MessageType.HEARTBEAT, OTHER, LEADER, term=1))
    other.propose([b"x"])
    (message,) = [m for m in other.ready().messages_now if m.type is MessageType.PROPOSE]
    assert message.context == (SUPPORTS_EARLY_COMMIT if supports_early_commit else b"")


def test_follower_does_not_acknowledge_a_hint_or_a_commit_but_does_a_probe(pair: Pair) -> None:
    pair.put()
    pair.deliver(OTHER)
    pair.write(pair.other)
    pair.deliver(LEADER)
    pair.leader.send_commit(OTHER)
    pair.run_leader()
    announcement = pair.sent[-1]
    pair.put()
    pair.sent = [message._replace(commit=0) for message in pair.sent if message.entries]
    pair.deliver(OTHER)
    pair.write(pair.other)
    pair.sent.clear()
    for message in (announcement, pair.early_commit_hint()):
        pair.other.step(message)
        pair.write(pair.other)
    assert (pair.applied, pair.sent) == ([b"x", b"x"], [])
    pair.other.step(announcement._replace(index=pair.leader.last_index))  # commits nothing more
    pair.write(pair.other)
    assert [message.type for message in pair.sent] == [MessageType.APPEND_RESPONSE]


def test_lost_hint_is_made_up_for_by_the_next_heartbeat(pair: Pair) -> None:
    pair.put()
    pair.early_commit_hint()
    pair.deliver(OTHER)
    pair.write(pair.other)
    pair.deliver(LEADER)
    pair.leader.tick()
    pair.run_leader()
    pair.deliver(OTHER)
    pair.write(pair.other)
    assert pair.applied == [b"x"]


def answer_to_a_read(pair: Pair, **changes: int) -> set[MessageType]:
    """The types of the messages that the leader sends for a read at the follower."""
    pair.other.read_index(b"context")
    pair.write(pair.other)
    (request,) = pair.sent
    assert request.term == 0, "etcd panics when it forwards a request with a term"
    pair.sent.clear()
    pair.leader.step(request._replace(**changes))  # type: ignore[arg-type]
    pair.run_leader()
    return {message.type for message in pair.sent}


def test_read_at_a_follower_that_is_a_majority_with_the_leader_needs_no_heartbeat(
    pair: Pair,
) -> None:
    assert answer_to_a_read(pair) == {MessageType.READ_INDEX_RESPONSE}


@pytest.mark.parametrize("term", [0, 2], ids=["as etcd sends it", "another term"])
def test_read_request_without_the_leaders_term_needs_heartbeats(pair: Pair, term: int) -> None:
    assert answer_to_a_read(pair, log_term=term) == {MessageType.HEARTBEAT}


def test_read_at_a_learner_or_among_four_voters_needs_heartbeats() -> None:
    learner = Pair((LEADER, OTHER, THIRD), learners=(4,))
    assert answer_to_a_read(learner, from_=4) == {MessageType.HEARTBEAT}
    assert answer_to_a_read(Pair((LEADER, OTHER, THIRD, 4))) == {MessageType.HEARTBEAT}
