"""The clean-up of a cancelled Lock or Campaign spares a retry that has won (spec/concurrency.md
B5)."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import pytest

from kvserver.proto import rpc_pb2 as rpc
from kvserver.proto.election_pb2 import CampaignRequest, CampaignResponse
from kvserver.proto.lock_pb2 import LockRequest, LockResponse, UnlockRequest
from tests.support.sim.scripted import Scripted

pytestmark = [
    pytest.mark.integration,
    pytest.mark.parametrize("kind", [LockRequest, CampaignRequest]),
]


def assert_retry_holds(scripted: Scripted, answers: list[Any]) -> None:
    scripted.run(5.0)
    assert isinstance(answers[0], LockResponse | CampaignResponse)
    assert scripted.ask(scripted.leader.name, rpc.RangeRequest(key=b"q/1")).kvs


def test_call_cancelled_during_a_slow_commit_leaves_the_key_to_its_retry(kind: Any) -> None:
    with closing(Scripted()) as scripted:
        leader, request = scripted.leader.name, kind(name=b"q", lease=1)
        scripted.ask(leader, rpc.LeaseGrantRequest(ID=1, TTL=60))
        scripted.run(1.0)
        for follower in scripted.followers:
            scripted.fabric.slow[leader, follower.name] = 0.3
        scripted.client.timeout_seconds = 0.1
        scripted.ask(leader, request)
        scripted.client.timeout_seconds = 5.0
        assert_retry_holds(scripted, scripted.begin(leader, request))


@pytest.mark.parametrize("is_retry_first", [False, True])
def test_call_cancelled_at_a_lagging_member_leaves_the_key_to_its_retry(
    kind: Any, is_retry_first: bool
) -> None:
    with closing(Scripted()) as scripted:
        leader, lagging = scripted.leader.name, scripted.followers[0].name
        for lease_id in (1, 2):
            scripted.ask(leader, rpc.LeaseGrantRequest(ID=lease_id, TTL=60))
        scripted.ask(leader, kind(name=b"q", lease=2))
        scripted.client.timeout_seconds = 0.6
        answers = {}
        for target in (leader, lagging) if is_retry_first else (lagging, leader):
            answers[target] = scripted.begin(target, kind(name=b"q", lease=1))
            scripted.run(0.2)
        scripted.fabric.slow[leader, lagging] = 0.7
        scripted.ask(leader, UnlockRequest(key=b"q/2"))
        assert_retry_holds(scripted, answers[leader])
