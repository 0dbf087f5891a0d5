"""The leader appends the proposals of followers in batches, like its own."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from kvserver.proto import rpc_pb2 as rpc
from tests.support.sim.scripted import Scripted

pytestmark = pytest.mark.integration

PUTS = 10


@pytest.fixture
def scripted() -> Iterator[Scripted]:
    with closing(Scripted()) as cluster:
        yield cluster


def put_during_a_slow_write(scripted: Scripted) -> list[list[Any]]:
    """Send puts to the followers, one by one, while the leader writes the first to its WAL."""
    scripted.leader.append._latency = lambda: 0.3
    answers = []
    for number in range(PUTS):
        follower = scripted.followers[number % 2]
        answers.append(scripted.begin(follower.name, rpc.PutRequest(key=b"k")))
        scripted.run(0.01)
    return answers


def test_proposals_that_arrive_during_a_write_share_the_next_one(scripted: Scripted) -> None:
    storage = scripted.leader.core.storage
    before = sum(storage.stats.wal_fsync.counts)
    answers = put_during_a_slow_write(scripted)
    scripted.until(lambda: all(answers) and not storage.appender.writes_under_way)
    assert sum(storage.stats.wal_fsync.counts) - before == 2


def test_waiting_proposals_reach_the_next_leader_once(scripted: Scripted) -> None:
    old, new = scripted.leader, scripted.followers[0]
    answers = put_during_a_slow_write(scripted)
    old.core.member.node.transfer_leader(new.member_id)
    old.core.member.main_loop.wake()
    scripted.until(lambda: all(answers))
    assert scripted.leader is new
    assert scripted.ask(new.name, rpc.RangeRequest(key=b"k")).kvs[0].version == PUTS
