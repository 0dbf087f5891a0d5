"""The proxies keep serving when the member that they use is down or frozen."""

from __future__ import annotations

import os
import signal
import socket
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from queue import SimpleQueue

import grpc
import pytest

from kvserver.proto import election_pb2
from kvserver.proto import rpc_pb2 as rpc
from kvserver.proto.election_pb2_grpc import ElectionStub
from kvserver.proto.rpc_pb2_grpc import KVStub, LeaseStub, MaintenanceStub, WatchStub
from tests.support.clusters import CALM, Cluster, ClusterMember, cluster_of, retry_during_elections
from tests.support.proxies import Proxy, running_proxy
from tests.support.servers import KEYDECK_COMMAND, wait_until

pytestmark = pytest.mark.processes

SECONDS_MAX = 30.0
Fault = Callable[[ClusterMember], object]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster_of(tmp_path_factory.mktemp("three"), *[KEYDECK_COMMAND] * 3, flags=CALM) as three:
        yield three


def kill(member: ClusterMember) -> None:
    member.process.kill()


def freeze(member: ClusterMember) -> None:
    os.kill(member.process.pid, signal.SIGSTOP)


@contextmanager
def proxy_with_follower(
    cluster: Cluster, kind: str, *flags: str
) -> Iterator[tuple[Proxy, ClusterMember]]:
    """Start a proxy; yield it and the follower that it uses. The follower is restored
    afterwards."""
    leader, followers = cluster.roles()
    endpoints = [member.process.endpoint for member in (*followers, leader)]
    try:
        with running_proxy(kind, endpoints, *flags) as proxy:
            status = MaintenanceStub(proxy.channel).Status(rpc.StatusRequest(), SECONDS_MAX)
            (used,) = (
                member
                for member in cluster.members
                if member.status().header.member_id == status.header.member_id
            )
            if used is leader:  # after a slow probe
                cluster.lead(followers[0])
            yield proxy, used
    finally:
        for member in cluster.running():
            os.kill(member.process.pid, signal.SIGCONT)
        cluster.start()


def watch(proxy: Proxy, key: bytes) -> Iterator[rpc.WatchResponse]:
    request = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=key))
    responses: Iterator[rpc.WatchResponse]
    responses = WatchStub(proxy.channel).Watch(iter([request]), SECONDS_MAX)
    return responses


def page(proxy: Proxy, path: str) -> bytes:
    with urllib.request.urlopen(f"http://127.0.0.1:{proxy.port}{path}", None, SECONDS_MAX) as found:
        return bytes(found.read())


@pytest.mark.parametrize("fault", [kill, freeze])
def test_grpc_proxy_calls_and_streams_continue_after_member_failure(
    cluster: Cluster, fault: Fault
) -> None:
    key = fault.__name__.encode()
    with proxy_with_follower(cluster, "grpc-proxy") as (proxy, used):
        leader, kv = cluster.leader(), KVStub(proxy.channel)
        lease = leader.lease.LeaseGrant(rpc.LeaseGrantRequest(TTL=600), SECONDS_MAX).ID
        election = ElectionStub(leader.stubs())
        campaign = election_pb2.CampaignRequest(name=key, lease=lease, value=b"first")
        elected = election.Campaign(campaign, SECONDS_MAX).leader
        observer = ElectionStub(proxy.channel).Observe(
            election_pb2.LeaderRequest(name=key), SECONDS_MAX
        )
        assert next(observer).kv.value == b"first"
        established = watch(proxy, key)
        assert next(established).created

        fault(used)
        # All of these calls begin before the proxy can detect the fault.
        new = watch(proxy, key)
        renewals = LeaseStub(proxy.channel).LeaseKeepAlive(
            iter([rpc.LeaseKeepAliveRequest(ID=lease)]), SECONDS_MAX
        )
        read = kv.Range.future(rpc.RangeRequest(key=elected.key), SECONDS_MAX)
        parts = kv.RangeStream(rpc.RangeRequest(key=elected.key), SECONDS_MAX)
        assert b"etcd_server_has_leader 1" in page(proxy, "/metrics")
        assert b'"health":"true"' in page(proxy, "/health")
        assert next(renewals).TTL == 600
        assert read.result().count == 1
        assert [kv.key for part in parts for kv in part.range_response.kvs] == [elected.key]
        assert not next(new).canceled

        revision = kv.Put(rpc.PutRequest(key=key), SECONDS_MAX).header.revision
        for responses in (established, new):
            assert [event.kv.mod_revision for event in next(responses).events] == [revision]
        election.Proclaim(election_pb2.ProclaimRequest(leader=elected, value=b"next"), SECONDS_MAX)
        assert next(observer).kv.value == b"next"


def test_grpc_proxy_renews_its_registration_while_a_member_is_frozen(cluster: Cluster) -> None:
    flags = ("--resolver-prefix=/proxies", "--resolver-ttl=3", "--advertise-client-url=one:1")
    with proxy_with_follower(cluster, "grpc-proxy", *flags) as (_, used):
        leader = cluster.leader()
        freeze(used)
        since = leader.put(b"frozen", b"")

        def is_renewed() -> bool:
            found = leader.kv.Range(rpc.RangeRequest(key=b"/proxies/one:1"), SECONDS_MAX).kvs
            return any(kv.mod_revision > since + 2 for kv in found)

        wait_until(is_renewed, SECONDS_MAX, "the proxy registers again", 0.1)


def test_grpc_proxy_write_to_frozen_member_fails_after_ping_timeout(cluster: Cluster) -> None:
    used = cluster.followers()[0].process
    flags = ("--dial-keepalive-time=6s", "--dial-keepalive-timeout=3s")
    with running_proxy("grpc-proxy", [used.endpoint], *flags) as proxy:
        kv = KVStub(proxy.channel)
        kv.Range(rpc.RangeRequest(key=b"a"), SECONDS_MAX)
        os.kill(used.pid, signal.SIGSTOP)
        try:
            put = kv.Put.future(rpc.PutRequest(key=b"a"), SECONDS_MAX)
            assert put.code() == grpc.StatusCode.UNAVAILABLE
        finally:
            os.kill(used.pid, signal.SIGCONT)


def test_grpc_proxy_auto_sync_discovers_and_logs_other_members(cluster: Cluster) -> None:
    leader, (known, _) = cluster.roles()
    flag = "--endpoints-auto-sync-interval=100ms"
    with running_proxy("grpc-proxy", [known.process.endpoint], flag) as proxy:
        found = leader.process.endpoint.encode()
        wait_until(lambda: found in b"".join(proxy.log), SECONDS_MAX, "the log names the member")
        kill(known)
        try:
            KVStub(proxy.channel).Range(rpc.RangeRequest(key=b"a"), SECONDS_MAX)
        finally:
            cluster.start()


@pytest.mark.parametrize("fault", [kill, freeze])
def test_gateway_moves_client_to_another_member_after_failure(
    cluster: Cluster, fault: Fault
) -> None:
    with proxy_with_follower(cluster, "gateway") as (proxy, used):
        requests: SimpleQueue[rpc.LeaseKeepAliveRequest] = SimpleQueue()
        requests.put(rpc.LeaseKeepAliveRequest(ID=1))
        renewals = LeaseStub(proxy.channel).LeaseKeepAlive(iter(requests.get, None), SECONDS_MAX)
        next(renewals)
        fault(used)
        with pytest.raises(grpc.RpcError) as ended:
            next(renewals)
        requests.put(None)  # type: ignore[arg-type]
        assert ended.value.code() == grpc.StatusCode.UNAVAILABLE
        kv = KVStub(proxy.channel)
        retry_during_elections(lambda: kv.Range(rpc.RangeRequest(key=b"a"), SECONDS_MAX))
        for _ in range(3):  # new connections
            assert b"etcdserver" in page(proxy, "/version")


def test_gateway_reuses_its_only_endpoint_once_it_recovers_and_leaks_no_sockets() -> None:
    with socket.socket() as endpoint:
        endpoint.bind(("127.0.0.1", 0))
        endpoint.settimeout(SECONDS_MAX)
        with running_proxy("gateway", [f"127.0.0.1:{endpoint.getsockname()[1]}"]) as proxy:
            address, descriptors = ("127.0.0.1", proxy.port), Path(f"/proc/{proxy.process.pid}/fd")
            with socket.create_connection(address, SECONDS_MAX) as refused:
                assert refused.recv(1) == b""
            idle = len(list(descriptors.iterdir()))
            endpoint.listen()
            for _ in range(3):
                with (
                    socket.create_connection(address, SECONDS_MAX) as client,
                    endpoint.accept()[0] as served,
                ):
                    client.sendall(b"?")
                    client.shutdown(socket.SHUT_WR)
                    assert served.makefile("rb").read() == b"?"
                    served.sendall(b"!")
                    assert client.recv(1) == b"!"
            wait_until(lambda: len(list(descriptors.iterdir())) <= idle, SECONDS_MAX, "all closed")
