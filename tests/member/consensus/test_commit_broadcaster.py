"""The commit index is sent with the next entries, or after a delay."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

import pytest

from kvserver.limits import COMMIT_DELAY_SECONDS
from kvserver.member.consensus.commit_broadcaster import CommitBroadcaster
from kvserver.raft.config import Config
from kvserver.raft.rawnode import RawNode
from kvserver.raft.storage import MemoryStorage
from kvserver.raft.types import ConfChange, ConfChangeType, ConfState, Message, MessageType

OURS, SECOND, THIRD = 1, 2, 3


class Timer:
    is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


class Loop:
    """A fake event loop whose time only advances when the test moves it."""

    def __init__(self) -> None:
        self.now = 100.0
        self.due: list[tuple[float, Callable[[], None], Timer]] = []

    def time(self) -> float:
        return self.now

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Timer:
        timer = Timer()
        self.due.append((self.now + seconds, callback, timer))
        return timer

    def move(self, seconds: float) -> None:
        self.now += seconds
        due, self.due = self.due, []
        for at, callback, timer in due:
            if at > self.now + 1e-9:
                self.due.append((at, callback, timer))
            elif not timer.is_cancelled:
                callback()


class Leader:
    """The leader of three members, which has just sent its first commit index to the others."""

    def __init__(self, voters: tuple[int, ...] = (OURS, SECOND, THIRD)) -> None:
        self.loop = Loop()
        self.node = RawNode(
            Config(id=OURS, random=lambda low, high: low, pre_vote=False, broadcasts_commits=False),
            MemoryStorage(conf_state=ConfState(voters)),
        )
        self.appends: list[tuple[int, int, int]] = []
        """The appends that were sent, as (member, number of entries, commit index)."""
        self.early_commit_index: list[int] = []
        wakeup = SimpleNamespace(request=self.turn)
        self.commits = CommitBroadcaster(self.loop, self.node, wakeup)  # type: ignore[arg-type]
        self.node.campaign()
        self.turn()
        if len(voters) > 1:
            for voter in voters[1:]:
                self.node.step(Message(MessageType.VOTE_RESPONSE, OURS, voter, self.node.term))
            self.turn()
            self.acknowledge(SECOND, THIRD)
            self.acknowledge(SECOND, THIRD)
        self.appends.clear()

    def turn(self) -> None:
        node = self.node
        while node.has_ready():
            ready = node.ready()
            for message in ready.messages_now:
                if message.type is MessageType.APPEND:
                    self.appends.append((message.to, len(message.entries), message.commit))
            if ready.must_sync:
                node.persisted(ready.number)
                self.early_commit_index += [
                    message.to for message in self.commits.early_commit_hints()
                ]
                self.commits.check_commit()
            if ready.committed_entries:
                last = ready.committed_entries[-1]
                if last.type is not last.type.NORMAL:
                    node.apply_conf_change(ConfChange(1, ConfChangeType.REMOVE_NODE, 0))
                node.applied(last.index)

    def put(self, *acknowledged_by: int) -> int:
        """Propose a write, let the given members acknowledge it, and return its index."""
        self.node.propose([b"x"])
        self.turn()
        sent = self.appends[-2:]
        assert [(to, entries) for to, entries, _ in sent] == [(SECOND, 1), (THIRD, 1)]
        self.appends = self.appends[:-2]
        self.acknowledge(*acknowledged_by)
        return self.node.last_index

    def forward(self, member: int, *, supports_early_commit: bool = False) -> int:
        """Append a write of a client of `member`, and return its index."""
        self.node.propose([b"x"])
        self.commits.expect(member, supports_early_commit=supports_early_commit)
        self.turn()
        self.appends.clear()
        return self.node.last_index

    def acknowledge(self, *members: int) -> None:
        for member in members:
            kind, index = MessageType.APPEND_RESPONSE, self.node.last_index
            self.node.step(Message(kind, OURS, member, self.node.term, index=index))
            self.commits.check_commit()
            self.turn()

    def wait(self, seconds: float = COMMIT_DELAY_SECONDS) -> list[tuple[int, int, int]]:
        """Advance the time and return the appends that were sent meanwhile."""
        self.appends.clear()
        self.loop.move(seconds)
        return self.appends


@pytest.fixture
def leader() -> Leader:
    return Leader()


def test_first_commit_index_after_an_idle_period_is_sent_at_once(leader: Leader) -> None:
    for _ in range(3):
        assert leader.wait(COMMIT_DELAY_SECONDS * 1.5) == []
        index = leader.put(SECOND)
        assert leader.appends == [(SECOND, 0, index), (THIRD, 0, index)]


def test_commit_index_is_not_sent_separately_if_entries_follow_soon(leader: Leader) -> None:
    leader.put(SECOND, THIRD)
    leader.loop.move(COMMIT_DELAY_SECONDS / 2)
    leader.put()
    assert leader.appends == []
    assert leader.wait() == []
    assert leader.node.committed == leader.node.last_index - 1, "the second one is not committed"


def test_leader_sends_the_commit_index_after_a_delay_if_no_new_entries_follow(
    leader: Leader,
) -> None:
    leader.put(SECOND)
    index = leader.put(SECOND)
    assert leader.appends == []
    assert leader.wait() == [(SECOND, 0, index), (THIRD, 0, index)]
    assert leader.wait(1) == []
    leader.put(THIRD)
    index = leader.put(THIRD)
    assert leader.wait() == [(SECOND, 0, index), (THIRD, 0, index)]


def test_delay_before_sending_the_commit_index_restarts_with_each_write(leader: Leader) -> None:
    """With sequential writes, some commit index is delayed most of the time, but none for long."""
    leader.put(SECOND)
    leader.loop.move(COMMIT_DELAY_SECONDS * 0.75)
    index = leader.put(SECOND)
    assert leader.wait(COMMIT_DELAY_SECONDS * 0.25) == [], "it has only just come"
    assert leader.wait(COMMIT_DELAY_SECONDS * 0.75) == [(SECOND, 0, index), (THIRD, 0, index)]
    assert not leader.loop.due


def test_commit_index_is_not_delayed_for_a_member_whose_read_waits_for_it(leader: Leader) -> None:
    index = leader.put(THIRD)
    assert leader.appends == []
    leader.commits.expect(SECOND)
    leader.turn()
    assert leader.appends == [(SECOND, 0, index)]


def test_read_of_a_member_that_has_missed_a_commit_gets_the_commit_index(leader: Leader) -> None:
    """Replication to it was paused during the broadcast, as it is after an election."""
    leader.node.report_unreachable(THIRD)
    leader.wait(1)
    index = leader.put(SECOND)
    leader.acknowledge(THIRD)
    assert leader.appends == [(SECOND, 0, index)]
    leader.commits.expect(THIRD)
    leader.turn()
    assert leader.appends == [(SECOND, 0, index), (THIRD, 0, index)]


def test_commit_index_is_not_delayed_for_a_member_until_its_write_is_committed(
    leader: Leader,
) -> None:
    index = leader.forward(SECOND)
    leader.acknowledge(THIRD)
    assert leader.appends == [(SECOND, 0, index)]
    assert leader.wait() == [(THIRD, 0, index)]
    leader.appends.clear()
    leader.put(THIRD)
    assert leader.appends == []


def test_follower_that_can_derive_the_commit_index_gets_only_a_hint(leader: Leader) -> None:
    index = leader.forward(SECOND, supports_early_commit=True)
    leader.acknowledge(THIRD)
    assert (leader.early_commit_index, leader.appends) == ([SECOND], [])
    assert leader.wait() == [(THIRD, 0, index)]
    leader.put(THIRD)
    assert leader.early_commit_index == [SECOND], "it has no clients that wait"


def test_followers_may_not_commit_before_the_leader_in_a_cluster_of_four_voters() -> None:
    leader = Leader((OURS, SECOND, THIRD, 4))
    index = leader.forward(SECOND, supports_early_commit=True)
    leader.acknowledge(SECOND, THIRD)
    assert leader.early_commit_index == []
    assert leader.appends == [(SECOND, 0, index)]


def test_commit_index_of_a_conf_change_is_not_delayed(leader: Leader) -> None:
    leader.node.propose_conf_change(ConfChange(1, ConfChangeType.REMOVE_NODE, THIRD))
    leader.turn()
    leader.appends.clear()
    leader.acknowledge(SECOND)
    index = leader.node.last_index
    assert leader.appends == [(SECOND, 0, index), (THIRD, 0, index)]


def test_unreachable_member_does_not_delay_the_others(leader: Leader) -> None:
    index = leader.put(SECOND)
    leader.node.report_unreachable(THIRD)
    assert leader.wait() == [(SECOND, 0, index)]
    assert not leader.loop.due
    leader.node.propose([b"y"])
    leader.turn()
    assert leader.appends[-2:] == [(SECOND, 1, index), (THIRD, 2, index)]


def test_former_leader_sends_no_delayed_commit_index(leader: Leader) -> None:
    leader.put(SECOND)
    leader.node.step(Message(MessageType.HEARTBEAT, OURS, SECOND, leader.node.term + 1))
    assert leader.wait() == []
    assert not leader.loop.due


def test_stopped_member_sends_no_delayed_commit_index(leader: Leader) -> None:
    leader.put(SECOND)
    leader.commits.stop()
    assert leader.wait(1) == []


def test_sole_voter_does_not_delay_the_commit_index() -> None:
    leader = Leader((OURS,))
    leader.node.propose([b"x"])
    leader.turn()
    assert leader.node.committed == leader.node.last_index
    assert not leader.loop.due
