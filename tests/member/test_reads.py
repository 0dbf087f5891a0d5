"""Linearizable reads that wait for a ReadIndex round (spec/kv.md E2, E3)."""

from __future__ import annotations

import weakref

import pytest

from kvserver import errors
from kvserver.limits import READ_RETRY_SECONDS
from kvserver.member.reads import ReadIndexQueue
from kvserver.raft.types import Message, MessageType
from tests.member.fakes import Parts, Recorder


class Harness(Parts):
    """A read queue whose rounds the test confirms explicitly."""

    def __init__(self) -> None:
        super().__init__((1, 2))
        self.reads = ReadIndexQueue(self.runtime, self.node, self.request_ids)

    def read(self) -> list[object]:
        """Start a read and return the list of its outcomes: b"read" once it has run, or an
        error."""
        call = Recorder()
        assert self.reads.read(call, lambda: b"read") is None
        return call.outcomes

    def start_round(self) -> bytes:
        """Start a round for the waiting reads and return its context."""
        self.reads.start_round(self.clock.now)
        assert self.reads.waiting == []
        return self.reads.rounds[-1].contexts[0]


@pytest.fixture
async def harness() -> Harness:
    return Harness()


async def test_read_runs_once_its_confirmed_index_is_applied(harness: Harness) -> None:
    first, second = harness.read(), harness.read()
    context = harness.start_round()
    third = harness.read()
    harness.reads.run(100)
    assert first == [], "not confirmed"
    harness.reads.confirm(context, 7)
    harness.reads.run(6)
    assert first == [], "not applied"
    harness.reads.run(7)
    assert first == second == [b"read"]
    assert third == [] and harness.reads.waiting, "a later read needs another round"


async def test_read_arriving_during_a_read_index_round_waits_for_the_next_round(
    harness: Harness,
) -> None:
    harness.read()
    harness.start_round()
    harness.read()
    harness.reads.start_round(0.0)
    assert len(harness.reads.rounds) == 1 and harness.reads.waiting


def requests(harness: Harness) -> list[bytes]:
    """The contexts of the ReadIndex requests that were sent since the last call."""
    messages = harness.node.ready().messages_now if harness.node.has_ready() else []
    return [m.entries[0].data for m in messages if m.type is MessageType.READ_INDEX]


@pytest.mark.parametrize("first", [0, 1])
async def test_read_index_retry_has_a_new_context_and_either_response_confirms_the_round(
    harness: Harness, first: int
) -> None:
    harness.node.step(Message(MessageType.HEARTBEAT, 1, 2, harness.node.term + 1))
    read = harness.read()
    context = harness.start_round()
    assert requests(harness) == [context]
    harness.reads.retry_rounds(READ_RETRY_SECONDS)
    assert requests(harness) == [], "there was time to respond"
    harness.reads.retry_rounds(READ_RETRY_SECONDS + 0.1)
    contexts = [context, *requests(harness)]
    assert len(set(contexts)) == 2
    harness.reads.retry_rounds(READ_RETRY_SECONDS + 0.2)
    assert requests(harness) == [], "it was just repeated"
    harness.reads.confirm(contexts[first], 5)
    harness.reads.confirm(contexts[1 - first], 9)
    harness.reads.retry_rounds(99.0)
    assert requests(harness) == []
    harness.reads.run(4)
    assert read == [], "not applied"
    harness.reads.run(5)
    assert read == [b"read"]


async def test_leader_change_fails_unconfirmed_read_index_rounds(harness: Harness) -> None:
    confirmed = harness.read()
    harness.reads.confirm(harness.start_round(), 5)
    in_round = harness.read()
    harness.start_round()
    waiting = harness.read()
    harness.reads.fail_unconfirmed(errors.LeaderChanged())
    assert in_round == [errors.LeaderChanged.message]
    assert waiting == confirmed == []
    assert harness.counters.read_indexes_failed == 1
    harness.reads.run(5)
    assert confirmed == [b"read"]


async def test_expired_read_index_round_ignores_a_late_response(harness: Harness) -> None:
    in_round = harness.read()
    context = harness.start_round()
    harness.clock.now = 2.0
    waiting = harness.read()
    timeout = harness.runtime.request_timeout_seconds
    harness.reads.expire(1.0 + timeout)
    assert in_round == [errors.Timeout.message] and waiting == []
    harness.reads.expire(3.0 + timeout)
    assert waiting == [errors.Timeout.message]
    assert harness.counters.slow_read_indexes == 2
    assert harness.counters.read_indexes_failed == 0
    harness.reads.confirm(context, 1)
    harness.reads.run(10)
    assert len(in_round) == 1


async def test_waiting_read_is_freed_as_soon_as_it_is_cancelled(harness: Harness) -> None:
    call = Recorder()
    harness.reads.read(call, bytes)
    call.on_cancel()
    reference = weakref.ref(call)
    del call
    assert reference() is None
    harness.reads.stop()
