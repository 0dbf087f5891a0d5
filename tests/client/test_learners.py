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
from tests.support.members.clusters import cluster_of, join, running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess, kinds, program, wait_until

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


@pytest.mark.parametrize("kind", kinds())
def test_learner_over_its_quota_stops_no_writes_and_is_promoted_only_with_a_larger_one(
    kind: str, tmp_path
) -> None:
    with cluster_of(tmp_path, program(kind)) as cluster, cluster[0].process.client() as client:
        cluster[0].put(b"large", bytes(1_000_000))
        learner = cluster.joiner("trial", flags=["--quota-backend-bytes=500000"])
        member_id = cluster[0].add(learner.peer_url, is_learner=True).member.ID
        process = learner.process
        process.spawn()
        wait_until(lambda: rejects_reads(process), SECONDS_MAX, "the learner responds")
        wait_until(lambda: "larger --quota-backend-bytes" in process.log(), SECONDS_MAX, "warning")
        wait_until(lambda: learner.status().dbSize > 500_000, SECONDS_MAX, "the flush")
        client.put("k", "1")
        wait_until(lambda: learner.get(b"k", serializable=True) == b"1", SECONDS_MAX, "the put")
        client.put("k", "2")
        for caller in client, client.with_options(endpoint=cluster[0].process.client_endpoint):
            with pytest.raises(CallFailed, match="larger --quota-backend-bytes"):
                caller.promote_member(member_id)

        process.terminate()
        with pytest.raises(CallFailed, match="trial doesn't respond"):
            client.promote_member(member_id)
        process.flags = ()
        process.spawn()
        wait_until(lambda: rejects_reads(process), SECONDS_MAX, "the learner responds again")

        def is_promoted() -> bool:
            try:
                return not any(one.isLearner for one in client.promote_member(member_id).members)
            except CallFailed as failure:  # it hasn't been connected for long enough
                assert "quota" not in failure.message
                return False

        wait_until(is_promoted, SECONDS_MAX, "the promotion")
