"""Each administrative call of the operator and the console works through a follower, while
authentication is on and a certificate names the user root (spec/cluster.md §3.4)."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from itertools import cycle
from typing import Any

import pytest

from kvserver.admin.auth_status import auth_status
from kvserver.admin.health.observer import Observer
from kvserver.client import CallFailed, Client, ClientConfig, Endpoint, promotion
from kvserver.errors import LearnerNotReady, Unhealthy
from kvserver.proto import rpc_pb2 as rpc
from tests.support.access.certificates import Authority
from tests.support.access.clusters import FAST_HASHES, AuthAdmin
from tests.support.members.clusters import CALM, SECONDS_MAX, Cluster, cluster_of
from tests.support.members.servers import ETCD, KEYDECK, ServerProcess, kinds, program, wait_until

TUNNELLED = "follower.test"
"""A name that only the follower's certificate has. A client that expects it reaches no other."""


def once_ready(change: Callable[[], Any]) -> Any:
    """Repeat a membership change only for as long as the cluster refuses it as too early."""
    responses = []

    def is_accepted() -> bool:
        try:
            responses.append(change())
        except CallFailed as failure:
            if failure.message not in (Unhealthy.message, LearnerNotReady.message):
                raise
        return bool(responses)

    wait_until(is_accepted, SECONDS_MAX, "the change is accepted", 0.2)
    return responses[0]


def client_of(member: ServerProcess, **changes: Any) -> Client:
    config = ClientConfig((member.client_endpoint,), timeout_seconds=60, connect_seconds=20)
    return Client(replace(config, waits_for_ready=True, **member.tls, **changes))


@dataclass
class Members:
    cluster: Cluster
    authority: Authority

    @property
    def leader(self) -> ServerProcess:
        return self.cluster[0].process

    @property
    def follower(self) -> ServerProcess:
        return self.cluster[1].process

    def secure(self, member: ServerProcess, *names: str) -> None:
        directory = self.cluster.directory
        self.authority.identity.write(directory, "ca")
        self.authority.issue(member.name, "127.0.0.1", *names).write(directory, member.name)
        self.authority.issue("root").write(directory, "root")
        member.flags = (
            *(*member.flags, *CALM, FAST_HASHES, "--client-cert-auth"),
            f"--cert-file={directory / member.name}.crt",
            f"--key-file={directory / member.name}.key",
            f"--trusted-ca-file={directory}/ca.crt",
        )
        files = {"tls_ca": "ca.crt", "tls_certificate": "root.crt", "tls_key": "root.key"}
        member.tls = {field: (directory / name).read_bytes() for field, name in files.items()}

    def start_learner(self, client: Client, command: Any, name: str, *names: str) -> int:
        """Add a learner through `client`, start it, and return its ID."""
        member = self.cluster.joiner(name, command).process
        self.secure(member, *names)
        added = once_ready(lambda: client.add_member([member.peer_url], is_learner=True)).member
        self.wait_until_applied()
        member.spawn()
        with client_of(member) as learner:
            learner.status()
        return added.ID

    def wait_until_applied(self) -> None:
        """etcd drops a membership change while its leader hasn't applied the previous one."""
        with client_of(self.leader) as client:
            client.put("barrier", "")


@pytest.fixture(scope="module", params=[*kinds("3.4", "3.5", "3.6"), "mixed"])
def members(request, tmp_path_factory) -> Iterator[Members]:
    """A leader and a follower. In the mixed cluster, Keydeck follows etcd."""
    is_mixed = request.param == "mixed"
    leader = program(ETCD if is_mixed else request.param)
    follower = program(KEYDECK if is_mixed else request.param)
    with cluster_of(tmp_path_factory.mktemp("members"), leader, starts=False) as cluster:
        members = Members(cluster, Authority())
        members.secure(members.leader)
        cluster.start()
        with client_of(members.leader) as client:
            second = members.start_learner(client, follower, "follower", TUNNELLED)
            once_ready(lambda: client.promote_member(second))
            AuthAdmin(client).enable(password="pw")
        yield members


@pytest.fixture
def client(members: Members) -> Iterator[Client]:
    """A client whose only endpoint is the follower."""
    with client_of(members.follower) as client:
        client.get("barrier")
        status = client.status()
        assert status.leader != status.header.member_id
        yield client


@pytest.fixture
def learner(members: Members, client: Client) -> Iterator[int]:
    """The ID of a learner. It is added, updated and removed through the follower."""
    name = f"learner{client.revision()}"
    member_id = members.start_learner(client, members.leader.command, name)
    yield member_id
    process = members.cluster[2].process
    members.wait_until_applied()
    client.update_member(member_id, [process.peer_url])
    members.wait_until_applied()
    once_ready(lambda: client.remove_member(member_id))
    members.wait_until_applied()
    members.cluster.members.pop().process.kill()


@pytest.mark.parametrize("user", [{}, {"user": "root", "password": "pw"}], ids=["tls", "password"])
def test_learner_is_promoted_through_a_follower(members: Members, learner: int, user) -> None:
    with client_of(members.follower, **user) as client:
        promoted = once_ready(lambda: client.promote_member(learner))
    assert not any(member.isLearner for member in promoted.members)


@pytest.mark.parametrize("members", [ETCD], indirect=True)
async def test_promotion_finds_the_leader_behind_a_load_balancer(members, learner: int) -> None:
    targets = cycle([*[members.follower] * 5, members.leader])
    connections = []

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(asyncio.current_task())
        source, sink = await asyncio.open_connection("127.0.0.1", next(targets).client_port)
        await asyncio.gather(copy(reader, sink), copy(source, writer))

    async with await asyncio.start_server(forward, "127.0.0.1", 0) as balancer:
        endpoint = Endpoint(*balancer.sockets[0].getsockname(), is_tls=True)
        with (
            client_of(members.follower, endpoints=(endpoint,)) as client,
            pytest.MonkeyPatch.context() as patch,
        ):
            # On one machine, the leader's own URL would be reachable too.
            patch.setattr(promotion.MemberUrls, "usable", lambda *_: [])
            await asyncio.to_thread(once_ready, lambda: client.promote_member(learner))
        await asyncio.gather(*connections)


def test_promotion_without_a_way_to_the_leader_works_or_names_it(members: Members, learner: int):
    with client_of(members.follower, tls_server_name=TUNNELLED) as client:
        if members.leader.is_keydeck:
            once_ready(lambda: client.promote_member(learner))
        else:
            with pytest.raises(CallFailed) as failed:
                client.with_options(timeout_seconds=8).promote_member(learner)
            assert f"its leader, m0 ({members.leader.client_url})" in failed.value.reason


def test_leadership_moves_at_the_endpoint_that_a_follower_leads_to(members, client: Client):
    """The console and the operator find the leader with an `Observer`."""
    status = client.status()
    [leader] = [one for one in Observer(client).observe(60).members if one.id == status.leader]
    client.with_options(endpoint=leader.reached_at).move_leader(status.header.member_id)
    client.put("barrier", "")
    client.move_leader(leader.id)
    members.wait_until_applied()


def test_users_and_roles_are_managed_through_a_follower(client: Client) -> None:
    client.add_role("shop")
    client.grant_permission("shop", "read", "/shop/", prefix=True)
    client.add_user("shop", "old")
    client.change_password("shop", "new")
    client.grant_role("shop", "shop")
    assert client.get_user("shop").roles == ["shop"] and client.get_role("shop").perm
    client.revoke_permission("shop", "/shop/", prefix=True)
    client.revoke_role("shop", "shop")
    client.delete_user("shop")
    client.delete_role("shop")
    assert client.list_users().users == client.list_roles().roles == ["root"]
    client.disable_auth()
    client.enable_auth()
    assert client.status().version.startswith("3.4") or auth_status(client).enabled


def test_leases_are_managed_through_a_follower(client: Client) -> None:
    lease = client.grant_lease(600).ID
    client.put("leased", "", lease=lease)
    assert client.renew_lease(lease).TTL == 600
    assert client.get_lease(lease, keys=True).keys == [b"leased"]
    assert lease in [one.ID for one in client.list_leases().leases]
    client.revoke_lease(lease)
    assert client.get("leased") is None


def test_maintenance_works_through_a_follower(client: Client) -> None:
    status = client.status()
    alarm = rpc.AlarmRequest(action="ACTIVATE", memberID=status.leader, alarm="NOSPACE")
    client.write(lambda stubs: stubs.maintenance.Alarm, alarm)
    assert client.list_alarms().alarms
    client.compact(client.revision(), physical=True)
    client.defragment()
    client.disarm_alarm(status.leader, "NOSPACE")
    assert client.hash_kv(client.put("barrier", "").header.revision).hash
    client.snapshot(io.BytesIO())
