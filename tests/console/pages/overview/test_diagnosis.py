"""`kvctl doctor`, the console and the operator agree on the state of real clusters.

Each test takes one cluster through several states. Each tool must reach the expected findings, and
on the way it must not report a lost quorum unless that is expected.
"""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from django.urls import reverse

from console.cluster_api.client_pool import clients
from console.encryption import encrypt
from console.models import Cluster
from console.monitoring.recorder import record
from console.monitoring.sampler import sampler
from kvserver.client import Client, ClientConfig
from kvserver.operator.members import Members, diagnose_pods
from kvserver.operator.status import known_members
from kvserver.proto import rpc_pb2
from kvserver.testing.ports import free_port
from kvserver.tools.kvctl.main import run_kvctl
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.health import clear_sampler_cache
from tests.console.support.pages import fact, select, states
from tests.support.access.certificates import Authority
from tests.support.members.clusters import CALM, cluster_of, running_cluster
from tests.support.members.clusters import Cluster as Servers
from tests.support.members.servers import (
    KEYDECK_COMMAND,
    ServerProcess,
    freeze,
    kinds,
    program,
    wait_until,
)

pytestmark = [pytest.mark.integration, pytest.mark.parametrize("kind", kinds())]

SECONDS_MAX = 120.0
TIMEOUT_SECONDS = 2.0
NO_LIST = {"quorum-lost", "credentials-rejected"}
TUNNEL = {"member-unreachable"}
TLS_FLAGS = {"ca.crt": "--cacert", "tls.crt": "--cert", "tls.key": "--key"}


@dataclass
class Spec:
    """The part of an EtcdCluster that the operator needs to observe these processes."""

    servers: Sequence[ServerProcess]
    has_tls: bool
    client_host = "127.0.0.1"

    def peer_url(self, name: str) -> str:
        return next(server.peer_url for server in self.servers if server.name == name)

    def member_of(self, peer_url: str) -> str:
        return next((server.name for server in self.servers if server.peer_url == peer_url), "")


class Tools:
    """The three tools with the same endpoints and credentials."""

    def __init__(
        self,
        directory: Path,
        servers: Sequence[ServerProcess],
        reachable: Sequence[ServerProcess],
        password: str = "",
        tls: dict[str, bytes] | None = None,
    ) -> None:
        tls = tls or {}
        urls = [server.client_url for server in reachable]
        self._flags = [f"--endpoints={','.join(urls)}", f"--command-timeout={TIMEOUT_SECONDS}s"]
        self._flags += [f"--user=root:{password}"] if password else []
        self._slug = f"c{Cluster.objects.count()}"
        for name, content in tls.items():
            path = directory / f"{self._slug}-{name}"
            path.write_bytes(content)
            self._flags.append(f"{TLS_FLAGS[name]}={path}")
        Cluster.objects.create(
            slug=self._slug,
            name=self._slug,
            endpoints="\n".join(urls),
            etcd_user="root" if password else "",
            etcd_password_encrypted=encrypt(password),
            tls_ca=tls.get("ca.crt", b"").decode(),
            tls_certificate=tls.get("tls.crt", b"").decode(),
            tls_key_encrypted=encrypt(tls.get("tls.key", b"").decode()),
        )
        account = make_account(self._slug)
        account.is_admin = True
        account.save()
        self._browser = browser_of(account)
        self._spec: Any = Spec(servers, has_tls=bool(tls))
        self._pods = [server.name for server in servers]
        endpoints = {server.name: server.client_endpoint for server in reachable}
        known = known_members(self._spec, {}, self._pods)
        self._members = Members(self._spec, endpoints, tls, known)
        self._tools = [self.console, self.chart_alerts, self.doctor]
        if not password:  # the operator signs in only with a certificate
            self._tools.append(self.operator)

    def close(self) -> None:
        self._members.close()

    def page(self, name: str) -> Any:
        return self._browser.get(reverse(name, args=[self._slug]))

    def put_key(self) -> Any:
        fields = {"key": "/k", "value": "v"}
        return self._browser.post(reverse("new_key", args=[self._slug]), fields, follow=True)

    def doctor(self) -> set[str]:
        with CliRunner().isolation() as (out, _, _):
            code = run_kvctl(["doctor", "-w", "json", *self._flags])
            sys.stdout.flush()
        problems = {finding["id"] for finding in json.loads(out.getvalue()) if not finding["ok"]}
        assert code == bool(problems)
        return {problem for problem in problems if not problem.startswith("slow-")}

    def console(self) -> set[str]:
        clear_sampler_cache()
        [ids] = re.findall(r'data-findings="([^"]*)"', self.page("overview_live").text)
        return set(ids.split())

    def chart_alerts(self) -> set[str]:
        cluster = Cluster.objects.get(slug=self._slug)
        health, now = sampler.poll(cluster).health, int(time.time())
        if "collecting" in states(self.page("over_time")):  # charts need an earlier sample
            record(cluster, health, now - 60)
        record(cluster, health, now)
        return {item["data-state"] for item in select(self.page("over_time"), ".findings li")}

    def operator(self) -> set[str]:
        """Return the operator's findings, with all pods ready so that Kubernetes adds no
        evidence."""
        health = diagnose_pods(self._spec, self._members.observe(), self._pods)
        return {finding.id for finding in health.problems}

    def expect(self, *expected: str) -> None:
        is_lost = "quorum-lost" in expected
        for tool in self._tools:
            seen: list[set[str]] = []
            # For the console, a tunnel is no problem.
            wanted = set(expected) - (
                TUNNEL if tool in (self.console, self.chart_alerts) else set()
            )

            def agrees(tool: Any = tool, seen: Any = seen, wanted: Any = wanted) -> bool:
                # Without a member list, only some tools know that there are further members.
                seen.append(tool() - ({"member-unknown"} if NO_LIST & set(expected) else set()))
                return seen[-1] == wanted

            try:
                wait_until(agrees, SECONDS_MAX, f"{tool.__name__} finds {expected}")
            finally:
                print(tool.__name__, seen[-10:])
            assert is_lost or not any("quorum-lost" in found for found in seen), tool.__name__
        recovery = self.page("recovery").text
        assert ("--force-new-cluster" in recovery) == ("snapshot restore" in recovery) == is_lost


@pytest.fixture
def connect(db: None, tmp_path: Path, monkeypatch: Any) -> Iterator[Callable[..., Tools]]:
    monkeypatch.setattr("console.cluster_api.reader.STATUS_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr("kvserver.operator.members.CALL_SECONDS", TIMEOUT_SECONDS)
    opened: list[Tools] = []

    def open_tools(*arguments: Any, **options: Any) -> Tools:
        opened.append(Tools(tmp_path, *arguments, **options))
        return opened[-1]

    yield open_tools
    for tools in opened:
        tools.close()
    clients.close()


def processes(cluster: Servers) -> list[ServerProcess]:
    return [member.process for member in cluster.members]


def test_failing_members_are_diagnosed(
    kind: str, tmp_path: Path, connect: Callable[..., Tools]
) -> None:
    with cluster_of(tmp_path, *[program(kind)] * 3) as cluster:
        first, second, third = servers = processes(cluster)
        tools = connect(servers, servers)
        tools.expect()

        added = cluster[0].add(f"http://127.0.0.1:{free_port()}", is_learner=True)
        tools.expect("member-not-started")
        cluster[0].remove(added.member.ID)

        freeze(third.pid)
        tools.expect("member-down")
        third.kill()
        tools.expect("member-down")

        second.kill()
        tools.expect("quorum-lost")

        first.kill()
        tools.expect("no-response", "member-unknown")


def test_repair_is_reported_while_it_waits_while_it_runs_and_afterwards(
    kind: str, tmp_path: Path, connect: Callable[..., Tools]
) -> None:
    flags = ("--snapshot-count=20", "--snapshot-catchup-entries=5")
    with cluster_of(tmp_path, KEYDECK_COMMAND, *[program(kind)] * 2, flags=flags) as cluster:
        servers = processes(cluster)
        for number in range(150):
            cluster[1].put(b"k", b"%d" % number)
        tools = connect(servers, servers)
        tools.console()  # the console has seen the member before its repair
        servers[0].kill()
        next(servers[0].data_dir.rglob("*.wal")).unlink()
        servers[2].kill()
        servers[0].environment = {"GOFAIL_FAILPOINTS": 'raftBeforeSaveSnap=sleep("600s")'}
        servers[0].spawn()
        tools.expect("quorum-lost", "member-damaged")
        servers[2].start()
        tools.expect("member-repairing")
        assert fact(tools.page("overview_live"), "survives") == "0"
        assert "MB received" in tools.page("overview_live").text
        servers[0].kill()
        servers[0].environment = {}
        servers[0].start()
        for tool in (tools.console, tools.doctor):
            wait_until(lambda tool=tool: "member-repaired" in tool(), SECONDS_MAX, tool.__name__)
        assert "The log of m0 was damaged." in tools.page("overview_live").text


def test_cluster_with_authentication_is_diagnosed_through_a_tunnel_to_one_member(
    kind: str, tmp_path: Path, connect: Callable[..., Tools]
) -> None:
    with cluster_of(tmp_path, *[program(kind)] * 3, starts=False) as cluster:
        for server in processes(cluster):
            closed = f"http://127.0.0.1:{free_port()}"
            server.flags = [f"--advertise-client-urls={closed}", "--bcrypt-cost=4", *CALM]
        cluster.start()
        cluster.lead(cluster[0])  # a follower can't confirm that another follower is down
        first, second, third = servers = processes(cluster)
        through_tunnel = partial(connect, servers, [first])
        tools = through_tunnel(password="old")
        tools.expect("member-unreachable")
        assert "tunnel" in states(tools.page("overview_live"))
        for page in ("keys", "history", "watch", "leases", "locks", "maintenance"):
            assert tools.page(page).status_code == 200, page
        assert tools.put_key().status_code == 200

        enable_auth(first, "old")
        tools.expect("member-unreachable")

        change = rpc_pb2.AuthUserChangePasswordRequest(name="root", password="new")
        with closing(
            Client(ClientConfig((first.client_endpoint,), user="root", password="old"))
        ) as root:
            root.write(lambda stubs: stubs.auth.UserChangePassword, change, SECONDS_MAX)
        for password in ("old", ""):
            rejected = through_tunnel(password=password)
            rejected.expect("credentials-rejected")
            assert not select(rejected.page("overview_live"), "[data-fact=voters]")
        wait_until(lambda: "credentials-rejected" in tools.console(), SECONDS_MAX, "the old token")

        tools = through_tunnel(password="new")
        third.kill()
        tools.expect("member-down", "member-unreachable")

        second.kill()
        tools.expect("quorum-lost")
        through_tunnel(password="new").expect("quorum-lost")  # without a token or a member list


def test_running_members_without_a_usable_client_url_count_for_the_quorum(
    kind: str, tmp_path: Path, connect: Callable[..., Tools]
) -> None:
    """Neither server starts without a client URL, so the members advertise a Unix socket."""
    flags = ["--advertise-client-urls=unix://member:2379"]
    with running_cluster(kind, tmp_path, 3, flags) as servers:
        tools = connect(servers, servers[:1])
        tools.expect("member-unreachable")
        assert "no usable client URL" in tools.page("overview_live").text


def test_rejected_certificates_are_diagnosed(
    kind: str, tmp_path: Path, connect: Callable[..., Tools]
) -> None:
    authority, other = Authority(), Authority("another authority")
    client, untrusted = authority.issue_client("ada"), other.issue_client("eve")
    certificate, key = authority.issue("member", "127.0.0.1").write(tmp_path, "member")
    ca, _ = authority.identity.write(tmp_path, "ca")
    flags = [f"--cert-file={certificate}", f"--key-file={key}", f"--trusted-ca-file={ca}"]
    good = {"ca.crt": authority.certificate, "tls.crt": client.certificate, "tls.key": client.key}
    tls = dict(zip(("tls_ca", "tls_certificate", "tls_key"), good.values(), strict=True))
    with running_cluster(kind, tmp_path, flags=[*flags, "--client-cert-auth"], tls=tls) as servers:
        for changes in (
            {"ca.crt": other.certificate},
            {"tls.crt": untrusted.certificate, "tls.key": untrusted.key},
        ):
            tools = connect(servers, servers, tls=good | changes)
            tools.expect("quorum-unknown", "certificate-rejected")
            assert "Check the CA certificate" in tools.page("recovery").text

        # Status accepts the certificate's user, but other requests would fail to sign in.
        enable_auth(servers[0], "right")
        connect(servers, servers, "wrong", good).expect("credentials-rejected")


def enable_auth(server: ServerProcess, password: str) -> None:
    requests = {
        "UserAdd": rpc_pb2.AuthUserAddRequest(name="root", password=password),
        "RoleAdd": rpc_pb2.AuthRoleAddRequest(name="root"),
        "UserGrantRole": rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root"),
        "AuthEnable": rpc_pb2.AuthEnableRequest(),
    }
    with closing(server.client()) as client:
        for method, request in requests.items():
            getattr(client.transport.stubs(server.client_endpoint).auth, method)(
                request, SECONDS_MAX
            )
