"""A learner with a smaller quota than the voters' must not stop their writes (spec/kv.md L5)."""

from __future__ import annotations

from contextlib import closing

import pytest

from kvserver import errors
from kvserver.proto import rpc_pb2 as rpc
from tests.support.sim.scripted import Scripted

pytestmark = pytest.mark.integration

PUT = rpc.PutRequest(key=b"k", value=bytes(1000))


def test_learner_over_its_quota_keeps_applying_and_raises_the_alarm_only_as_a_voter() -> None:
    with closing(Scripted()) as scripted:
        scripted.run(6.0)  # members can be added only after 5 s
        learner = scripted.add_learner()
        member = learner.core.member
        member.applier.quota_bytes = 5000
        member.applier.refresh_quota()
        for _ in range(20):
            revision = scripted.ask(scripted.leader.name, PUT).header.revision
            scripted.run(0.2)
        assert member.state.store.revision == revision
        assert sum("--quota-backend-bytes" in line for line in scripted.world.lines or ()) == 1

        scripted.ask(scripted.leader.name, rpc.MemberPromoteRequest(ID=member.node.id))
        scripted.ask(scripted.leader.name, PUT)
        scripted.run(1.0)
        assert scripted.ask(scripted.leader.name, PUT).message == errors.NoSpace.message
