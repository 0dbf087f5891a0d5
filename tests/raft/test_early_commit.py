"""Early commit hints: an entry on the disks of the leader and a follower is committed if the two
are a majority (raft/commits.py `early_commit_hint`)."""

from __future__ import annotations

import pytest

from kvserver.raft import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeType,
    ConfChangeV2,
    Config,
    ConfState,
    MemoryStorage,
    Message,
    MessageType,
    RawNode,
    Ready,
    Role,
)
from kvserver.raft.types import EARLY_COMMIT, SUPPORTS_EARLY_COMMIT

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
    """A leader whose appends `other` has received, and whose disk writes at once. The third member
    doesn't answer, and messages wait until they are delivered."""

    def __init__(
        self, voters: tuple[int, ...] = (LEADER, OTHER, THIRD), learners: tuple[int, ...] = ()
    ) -> None:
        state = ConfState(voters, learners)
        self.leader, self.other = node(LEADER, state), node(OTHER, state)
        self.sent: list[Message] = []
        self.applied: list[bytes] = []
        self.leader.campaign()
        self.turn()
        for voter in voters[1:]:
            self.leader.step(Message(MessageType.VOTE_RESPONSE, LEADER, voter, self.leader.term))
        self.turn()
        self.deliver(OTHER)
        self.write(self.other)
        self.deliver(LEADER)
        for voter in voters[2:]:
            self.acknowledge(voter)
        self.turn()
        self.sent.clear()

    def turn(self) -> None:
        """The leader does everything."""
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
            self.written(node, node.ready())

    def written(self, node: RawNode, ready: Ready) -> None:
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
        """The leader's disk has it, and it is on its way."""
        self.leader.propose([data])
        self.turn()
        assert self.leader.committed < self.leader.last_index
        return self.leader.last_index

    def early_commit_hint(self, to: int = OTHER) -> Message:
        message = self.leader.early_commit_hint(to)
        assert message is not None
        return message


@pytest.fixture
def pair() -> Pair:
    return Pair()


def test_entry_on_both_disks_is_committed(pair: Pair) -> None:
    index = pair.put()
    message = pair.early_commit_hint()
    assert message == Message(
        MessageType.APPEND, OTHER, LEADER, 1, 1, index, commit=index - 1, context=EARLY_COMMIT
    )
    pair.deliver(OTHER)
    ready = pair.other.ready()
    pair.other.step(message)
    assert pair.other.committed == index - 1, "its own disk does not have it yet"
    pair.written(pair.other, ready)
    assert pair.other.committed == index
    pair.write(pair.other)
    assert pair.applied == [b"x"]
    assert pair.leader.committed == index - 1, "it has not heard of that"
    pair.deliver(LEADER)
    assert pair.leader.committed == index


def test_entry_that_is_already_on_the_followers_disk_is_committed_at_once(pair: Pair) -> None:
    index = pair.put()
    pair.deliver(OTHER)
    pair.write(pair.other)
    assert pair.applied == []
    pair.other.step(pair.early_commit_hint())
    assert pair.other.committed == index
    pair.write(pair.other)
    assert pair.applied == [b"x"]


def test_hint_does_not_cover_later_entries(pair: Pair) -> None:
    first = pair.put(b"1")
    message = pair.early_commit_hint()
    pair.put(b"2")
    pair.deliver(OTHER)
    pair.write(pair.other)
    pair.other.step(message)
    assert pair.other.committed == first


def test_follower_with_a_different_log_rejects_the_hint(pair: Pair) -> None:
    """The entry was lost on its way."""
    index = pair.put()
    pair.sent.clear()
    pair.other.step(pair.early_commit_hint())
    pair.write(pair.other)
    assert pair.other.committed < index
    assert [message.reject for message in pair.sent] == [True]


def test_hint_of_an_earlier_term_is_ignored(pair: Pair) -> None:
    pair.put()
    message = pair.early_commit_hint()
    pair.deliver(OTHER)
    ready = pair.other.ready()
    pair.other.step(message)
    pair.other.step(Message(MessageType.HEARTBEAT, OTHER, THIRD, term=2))
    before = pair.other.committed
    pair.written(pair.other, ready)
    assert pair.other.committed == before
    pair.other.step(message)
    pair.write(pair.other)
    assert pair.other.committed == before, "that leader leads no more"


def test_reads_wait_for_hinted_entries(pair: Pair) -> None:
    """The other member may have answered its client."""
    index = pair.put()
    assert pair.leader.observable_commit_index == index - 1
    pair.early_commit_hint()
    assert pair.leader.observable_commit_index == index
    pair.leader.read_index(b"r")
    pair.turn()
    (context,) = {m.context for m in pair.sent if m.type is MessageType.HEARTBEAT}
    kind = MessageType.HEARTBEAT_RESPONSE
    pair.leader.step(Message(kind, LEADER, THIRD, 1, context=context))
    ready = pair.leader.ready()
    assert [(read.index, read.context) for read in ready.read_states] == [(index, b"r")]
    assert pair.leader.committed == index - 1


def test_new_term_starts_without_hints(pair: Pair) -> None:
    pair.put()
    pair.early_commit_hint()
    pair.leader.step(Message(MessageType.HEARTBEAT, LEADER, THIRD, term=2))
    assert pair.leader.observable_commit_index == pair.leader.committed


def test_hint_is_not_repeated(pair: Pair) -> None:
    pair.put()
    pair.early_commit_hint()
    assert pair.leader.early_commit_hint(OTHER) is None
    pair.put()
    pair.early_commit_hint()


def test_committed_index_is_not_hinted(pair: Pair) -> None:
    pair.put()
    pair.acknowledge(THIRD)
    assert pair.leader.early_commit_hint(OTHER) is None


def test_entries_that_are_not_on_the_leaders_disk_are_not_hinted(pair: Pair) -> None:
    pair.leader.propose([b"x"])
    ready = pair.leader.ready()
    assert pair.leader.early_commit_hint(OTHER) is None
    pair.leader.persisted(ready.number)
    pair.early_commit_hint()


def test_unsent_entries_are_not_hinted(pair: Pair) -> None:
    pair.put()
    pair.leader.report_unreachable(OTHER)
    assert pair.leader.early_commit_hint(OTHER) is None, "who knows what it has"


def test_new_leader_sends_no_hints_until_its_first_entry_is_applied(pair: Pair) -> None:
    """Entries of an earlier term may still be replaced, and may change who votes (thesis §3.6.2,
    §4.1)."""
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
    pair.turn()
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
def test_hints_are_only_sent_if_two_voters_are_a_majority(
    voters: tuple[int, ...], learners: tuple[int, ...], is_hinted: bool
) -> None:
    pair = Pair(voters, learners)
    pair.put()
    assert (pair.leader.early_commit_hint(OTHER) is not None) is is_hinted
    assert pair.leader.early_commit_hint(9) is None, "a stranger"


@pytest.mark.parametrize("is_joint", [True, False])
def test_no_hints_during_a_configuration_change(pair: Pair, is_joint: bool) -> None:
    single = ConfChangeSingle(ConfChangeType.ADD_NODE, 4)
    change = ConfChangeV2((single, ConfChangeSingle(ConfChangeType.REMOVE_NODE, THIRD)))
    pair.leader.propose_conf_change(
        change if is_joint else ConfChange(1, ConfChangeType.REMOVE_NODE, THIRD)
    )
    pair.turn()
    assert pair.leader.early_commit_hint(OTHER) is None
    if is_joint:
        pair.acknowledge(OTHER)
        pair.leader.apply_conf_change(change)
        pair.turn()
        pair.put()
        assert pair.leader.conf_state.voters_outgoing
        assert pair.leader.early_commit_hint(OTHER) is None


def test_only_leaders_send_hints(pair: Pair) -> None:
    assert pair.other.early_commit_hint(LEADER) is None


def test_hint_with_an_unknown_context_is_an_empty_append(pair: Pair) -> None:
    index = pair.put()
    pair.deliver(OTHER)
    pair.other.step(pair.early_commit_hint()._replace(context=b"unknown"))
    pair.write(pair.other)
    assert pair.other.committed == index - 1


@pytest.mark.parametrize("supports_early_commit", [True, False])
def test_forwarded_proposal_announces_support_for_hints(supports_early_commit: bool) -> None:
    other = node(
        OTHER, ConfState((LEADER, OTHER, THIRD)), supports_early_commit=supports_early_commit
    )
    other.step(Message(MessageType.HEARTBEAT, OTHER, LEADER, term=1))
    other.propose([b"x"])
    (message,) = [m for m in other.ready().messages_now if m.type is MessageType.PROPOSE]
    assert message.context == (SUPPORTS_EARLY_COMMIT if supports_early_commit else b"")
