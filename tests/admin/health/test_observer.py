"""What the observer remembers between observations, and which responses it trusts."""

from __future__ import annotations

import os
import signal
from contextlib import closing
from pathlib import Path

import pytest

from kvserver.admin.health.facts import Cause
from kvserver.admin.health.observer import Observer
from kvserver.client import Client, ClientConfig, Endpoint
from kvserver.proto import rpc_pb2
from kvserver.testing.ports import free_port
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ETCD, freeze, wait_until

pytestmark = pytest.mark.integration

SECONDS_MAX = 120.0
FOREVER = 86_400.0


def test_observer_waits_only_once_for_a_paused_member_and_notices_its_return(
    tmp_path: Path,
) -> None:
    with running_cluster(ETCD, tmp_path) as [server], closing(server.client()) as client:
        observer = Observer(client)
        wait_until(lambda: observer.observe(SECONDS_MAX).has_quorum, SECONDS_MAX, "it responds")
        freeze(server.pid)
        wait_until(lambda: not observer.observe(0.2).members[0].status, SECONDS_MAX, "it is paused")

        [member] = observer.observe(FOREVER).members
        assert (member.name, member.failure) == (server.name, "timed out")

        os.kill(server.pid, signal.SIGCONT)
        wait_until(lambda: observer.observe(SECONDS_MAX).has_quorum, SECONDS_MAX, "it is back")


@pytest.mark.system("old-etcd")
def test_observer_reports_a_wrong_password_when_etcd_3_4_is_reached_through_a_tunnel(
    tmp_path: Path,
) -> None:
    """This release returns Status and MemberList without a token."""
    flags = [f"--advertise-client-urls=http://127.0.0.1:{free_port()}", "--bcrypt-cost=4"]
    with running_cluster("etcd-3.4", tmp_path, flags=flags) as [server]:
        config = ClientConfig((server.client_endpoint,), user="root", password="wrong")
        with closing(Client(config)) as client:
            auth = client.transport.stubs(server.client_endpoint).auth
            auth.UserAdd(rpc_pb2.AuthUserAddRequest(name="root", password="right"))
            auth.UserGrantRole(rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root"))
            auth.AuthEnable(rpc_pb2.AuthEnableRequest())
            [member] = Observer(client).observe(SECONDS_MAX).members
    assert member.cause is Cause.CREDENTIALS


def test_advertised_url_is_preferred_only_if_an_endpoint_may_be_a_load_balancer(
    tmp_path: Path,
) -> None:
    with running_cluster(ETCD, tmp_path, size=2) as servers:
        aliases = [f"http://localhost:{server.client_endpoint.port}" for server in servers]
        with Client(aliases[0]) as balanced, Client(aliases) as tunneled:
            first, _ = Observer(balanced).observe(SECONDS_MAX).members
            members = Observer(tunneled).observe(SECONDS_MAX).members
        with Client([aliases[0], servers[1].client_url]) as mixed:
            assert Observer(mixed).observe(SECONDS_MAX).members[0].reached_at == first.reached_at
    assert (first.reached_at, first.also_reached_at) == (servers[0].client_url, (aliases[0],))
    assert [member.reached_at for member in members] == aliases


def test_local_server_with_the_same_ids_is_not_taken_for_a_remote_one(tmp_path: Path) -> None:
    peer = "http://localhost:2380"
    flags = ["--name=m", f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=m={peer}"]
    flags.append("--initial-cluster-token=same")
    with running_cluster(ETCD, tmp_path / "local", flags=flags) as [local]:
        flags.append(f"--advertise-client-urls={local.client_url}")
        with (
            running_cluster(ETCD, tmp_path / "remote", flags=flags) as [remote],
            closing(remote.client()) as client,
        ):
            observer = Observer(client)
            assert observer.observe(SECONDS_MAX).has_quorum
            remote.kill()
            assert observer.observe(SECONDS_MAX).members[0].status is None


def test_peer_port_is_reported_as_not_serving_clients(tmp_path: Path) -> None:
    with running_cluster(ETCD, tmp_path) as [server]:
        config = ClientConfig((Endpoint.parse(server.peer_url),))
        with closing(Client(config)) as client:
            [member] = Observer(client).observe(SECONDS_MAX).members
    assert member.failure == "this is not a client port of Keydeck or etcd"


def test_other_cluster_at_an_advertised_url_does_not_confirm_the_quorum(tmp_path: Path) -> None:
    with running_cluster(ETCD, tmp_path / "other") as [other]:
        flags = [f"--advertise-client-urls={other.client_url}"]
        with (
            running_cluster(ETCD, tmp_path / "ours", flags=flags) as [server],
            closing(server.client()) as client,
        ):
            observer = Observer(client, locate=lambda member: [other.client_endpoint])
            wait_until(lambda: observer.observe(SECONDS_MAX).has_quorum, SECONDS_MAX, "it responds")
            server.kill()
            observation = observer.observe(SECONDS_MAX)
    assert (observation.has_quorum, observation.members[0].status) == (False, None)
