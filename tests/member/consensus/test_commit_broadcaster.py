"""The commit index is sent with the next entries, or after a delay."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

import pytest

from kvserver.limits import COMMIT_DELAY_SECONDS, COMMIT_EAGER_SECONDS
from kvserver.member.consensus.commit_broadcaster import CommitBroadcaster
from kvserver.raft import (
    ConfChange,
    ConfChangeType,
    Config,
    ConfState,
    MemoryStorage,
    Message,
    MessageType,
    RawNode,
)

OURS, SECOND, THIRD = 1, 2, 3


class Timer:
    is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


class Loop:
    """Time only advances when the test moves it."""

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


class Rig:
    """The leader of three members, which has just sent its first commit index to the others."""

    def __init__(self, voters: tuple[int, ...] = (OURS, SECOND, THIRD)) -> None:
        self.loop = Loop()
        self.node = RawNode(
            Config(id=OURS, random=lambda low, high: low, pre_vote=False, broadcasts_commits=False),
            MemoryStorage(conf_state=ConfState(voters)),
        )
        self.heard: list[tuple[int, int, int]] = []
        """(member, entries, commit index) of each append."""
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
        self.heard.clear()

    def turn(self) -> None:
        node = self.node
        while node.has_ready():
            ready = node.ready()
            for message in ready.messages_now:
                if message.type is MessageType.APPEND:
                    self.heard.append((message.to, len(message.entries), message.commit))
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
        """The index of a write that these have; both others were sent it."""
        self.node.propose([b"x"])
        self.turn()
        sent = self.heard[-2:]
        assert [(to, entries) for to, entries, _ in sent] == [(SECOND, 1), (THIRD, 1)]
        self.heard = self.heard[:-2]
        self.acknowledge(*acknowledged_by)
        return self.node.last_index

    def acknowledge(self, *members: int) -> None:
        for member in members:
            kind, index = MessageType.APPEND_RESPONSE, self.node.last_index
            self.node.step(Message(kind, OURS, member, self.node.term, index=index))
            self.commits.check_commit()
            self.turn()

    def wait(self, seconds: float = COMMIT_DELAY_SECONDS) -> list[tuple[int, int, int]]:
        """Messages received meanwhile."""
        self.heard.clear()
        self.loop.move(seconds)
        return self.heard


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_commit_index_after_a_pause_is_sent_at_once(rig: Rig) -> None:
    for _ in range(3):
        assert rig.wait(COMMIT_DELAY_SECONDS * 1.5) == []
        index = rig.put(SECOND)
        assert rig.heard == [(SECOND, 0, index), (THIRD, 0, index)]


def test_commit_index_with_entries_soon_after_is_not_sent_alone(rig: Rig) -> None:
    rig.put(SECOND, THIRD)
    rig.loop.move(COMMIT_DELAY_SECONDS / 2)
    rig.put()
    assert rig.heard == []
    assert rig.wait() == []
    assert rig.node.committed == rig.node.last_index - 1, "the second one is not committed"


def test_commit_index_without_new_entries_is_sent_after_the_delay(rig: Rig) -> None:
    rig.put(SECOND)
    index = rig.put(SECOND)
    assert rig.heard == []
    assert rig.wait() == [(SECOND, 0, index), (THIRD, 0, index)]
    assert rig.wait(1) == []
    rig.put(THIRD)
    index = rig.put(THIRD)
    assert rig.wait() == [(SECOND, 0, index), (THIRD, 0, index)]


def test_commit_index_of_each_write_is_delayed_separately(rig: Rig) -> None:
    """With one write after the other something is held most of the time, and never for long."""
    rig.put(SECOND)
    rig.loop.move(COMMIT_DELAY_SECONDS * 0.75)
    index = rig.put(SECOND)
    assert rig.wait(COMMIT_DELAY_SECONDS * 0.25) == [], "it has only just come"
    assert rig.wait(COMMIT_DELAY_SECONDS * 0.75) == [(SECOND, 0, index), (THIRD, 0, index)]
    assert not rig.loop.due


def test_commit_index_for_a_member_with_waiting_clients_is_not_delayed(rig: Rig) -> None:
    """Including the delayed ones."""
    first = rig.put(THIRD)
    rig.commits.expect(SECOND)
    rig.turn()
    assert rig.heard == [(SECOND, 0, first)]
    second = rig.put(THIRD)
    assert rig.heard == [(SECOND, 0, first), (SECOND, 0, second)]
    assert rig.wait() == [(THIRD, 0, second)]
    rig.loop.move(COMMIT_EAGER_SECONDS)
    rig.put(THIRD)
    rig.heard.clear()
    rig.put(THIRD)
    assert rig.heard == []


def test_early_commit_hint_replaces_the_commit_index(rig: Rig) -> None:
    """It derives the commit index from the leader's disk and its own (raft/commits.py). It only
    gets a message if there was no hint, or after a longer delay."""
    rig.commits.expect(SECOND, supports_early_commit=True)
    index = rig.put(THIRD)
    assert rig.early_commit_index == [SECOND]
    assert rig.heard == []
    assert rig.wait() == [(SECOND, 0, index), (THIRD, 0, index)], "the hint may be lost"
    rig.commits.expect(SECOND)  # a read of one of its clients
    rig.put(THIRD)
    assert rig.early_commit_index == [SECOND, SECOND], "it still takes them"
    rig.loop.move(COMMIT_EAGER_SECONDS)
    rig.put(THIRD)
    assert rig.early_commit_index == [SECOND, SECOND], "it has no clients that wait"


def test_early_commit_hint_with_four_voters_is_not_sent() -> None:
    rig = Rig((OURS, SECOND, THIRD, 4))
    rig.commits.expect(SECOND, supports_early_commit=True)
    rig.node.propose([b"x"])
    rig.turn()
    rig.heard.clear()
    rig.acknowledge(SECOND, THIRD)
    assert rig.early_commit_index == []
    assert rig.heard == [(SECOND, 0, rig.node.committed)]


def test_commit_index_of_a_conf_change_is_not_delayed(rig: Rig) -> None:
    rig.node.propose_conf_change(ConfChange(1, ConfChangeType.REMOVE_NODE, THIRD))
    rig.turn()
    rig.heard.clear()
    rig.acknowledge(SECOND)
    index = rig.node.last_index
    assert rig.heard == [(SECOND, 0, index), (THIRD, 0, index)]


def test_unreachable_member_does_not_delay_the_others(rig: Rig) -> None:
    """The commit index is sent with the next entries."""
    index = rig.put(SECOND)
    rig.node.report_unreachable(THIRD)
    assert rig.wait() == [(SECOND, 0, index)]
    assert not rig.loop.due
    rig.node.propose([b"y"])
    rig.turn()
    assert rig.heard[-2:] == [(SECOND, 1, index), (THIRD, 2, index)]


def test_former_leader_sends_no_delayed_commit_index(rig: Rig) -> None:
    rig.put(SECOND)
    rig.node.step(Message(MessageType.HEARTBEAT, OURS, SECOND, rig.node.term + 1))
    assert rig.wait() == []
    assert not rig.loop.due


def test_stopped_member_sends_no_delayed_commit_index(rig: Rig) -> None:
    rig.put(SECOND)
    rig.commits.stop()
    assert rig.wait(1) == []


def test_only_voter_delays_nothing() -> None:
    rig = Rig((OURS,))
    rig.node.propose([b"x"])
    rig.turn()
    assert rig.node.committed == rig.node.last_index
    assert not rig.loop.due
