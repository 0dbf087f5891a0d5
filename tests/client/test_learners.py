"""The client when one of its endpoints is a learner."""

from __future__ import annotations

from contextlib import closing
from itertools import islice

import pytest

from kvserver.client import CallFailed, Client, ClientConfig
from kvserver.client.errors import NOT_FOR_LEARNER
from kvserver.client.resumable_watch import Events, ResumableWatch
from kvserver.proto import rpc_pb2
from kvserver.testing.ports import free_port
from tests.support.members.clusters import join, running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess, wait_until

pytestmark = pytest.mark.integration

SECONDS_MAX = 60.0


def rejects_reads(learner: ServerProcess) -> bool:
    with closing(learner.client()) as client:
        try:
            client.read(lambda s: s.auth.AuthStatus, rpc_pb2.AuthStatusRequest(), SECONDS_MAX)
        except CallFailed as error:
            return error.message == NOT_FOR_LEARNER
    return False


def test_calls_that_a_learner_rejects_go_to_a_voter(tmp_path) -> None:
    peer = f"http://127.0.0.1:{free_port()}"
    with running_cluster(KEYDECK, tmp_path, size=1) as (voter,), closing(voter.client()) as admin:
        request = rpc_pb2.MemberAddRequest(peerURLs=[peer], isLearner=True)
        members = admin.write(lambda s: s.cluster.MemberAdd, request, SECONDS_MAX).members
        cluster = ",".join(f"{member.name or 'm4'}={member.peerURLs[0]}" for member in members)
        learner = join(KEYDECK, tmp_path / "m4", peer, cluster)
        endpoints = (learner.client_endpoint, voter.client_endpoint)
        try:
            wait_until(lambda: rejects_reads(learner), SECONDS_MAX, "the learner responds")
            with closing(Client(ClientConfig(endpoints))) as client:
                status = rpc_pb2.AuthStatusRequest()
                assert not client.read(lambda s: s.auth.AuthStatus, status, SECONDS_MAX).enabled
            with Client(ClientConfig(endpoints)) as client:
                client.put("k", "v")
                assert client.get("k").version == 1
            with Client(ClientConfig(endpoints)) as client:
                watch = ResumableWatch(
                    client.transport, rpc_pb2.WatchCreateRequest(key=b"k"), start=1
                )
                assert any(isinstance(update, Events) for update in islice(watch, 10))
        finally:
            learner.terminate()
