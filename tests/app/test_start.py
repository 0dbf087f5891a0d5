"""At startup, a member notifies systemd and defragments its backend if necessary."""

from __future__ import annotations

import asyncio
import shutil
import socket
from pathlib import Path

import pytest

from kvserver.app.listeners import Listeners
from kvserver.app.new_cluster import refuse_contradictions
from kvserver.app.server import MemberServer
from kvserver.errors import DamagedLog, FatalError
from kvserver.observability.logs import Level, Logger
from kvserver.platform.url_resolution import local_host, resolved_url
from kvserver.proto import health_pb2, rpc_pb2
from tests.support import grpc_stubs
from tests.support.access.certificates import Authority
from tests.support.members.in_process import Lines, Member, config, running

pytestmark = pytest.mark.integration

LIFECYCLE_MESSAGES = (
    "starting an etcd server",
    "configuring peer listeners",
    "serving peer traffic",
    "published local member to cluster through raft",
    "configuring client listeners",
    "serving client traffic insecurely; this is strongly discouraged!",
    "ready to serve client requests",
    "closing etcd server",
    "closed etcd server",
)
"""Log messages that scripts look for, in order from start to stop (spec/config.md §6)."""


async def test_start_and_stop_log_etcds_messages(tmp_path: Path) -> None:
    before = "the server is already initialized as member before, starting as etcd member..."
    for expected in (LIFECYCLE_MESSAGES, (before, *LIFECYCLE_MESSAGES)):
        async with running(tmp_path, enable_pprof=True) as member:
            lines = member.log
        messages = [
            line["msg"] for line in lines.lines if line["msg"] in {*LIFECYCLE_MESSAGES, before}
        ]
        assert messages == list(expected)
        assert lines.find("--enable-pprof has no effect; profile this member with py-spy")


async def test_member_that_starts_without_a_quorum_is_live_but_not_ready(tmp_path: Path) -> None:
    settings = config(
        tmp_path,
        listen_metrics_urls=("http://127.0.0.1:0",),
        initial_advertise_peer_urls=("http://127.0.0.1:1",),
        initial_cluster="default=http://127.0.0.1:1,absent=http://127.0.0.1:2",
    )
    log = Lines()
    server = MemberServer(settings, Logger((log,), Level.INFO), asyncio.get_running_loop())
    starting = asyncio.create_task(server.start())
    try:
        async with asyncio.timeout(60):
            while not log.find("serving metrics traffic"):
                await asyncio.wait([starting], timeout=0.01)
        member = Member(server, log)
        await member.channel.close()
        for path, status in {"/livez": 200, "/metrics": 200, "/readyz": 503}.items():
            assert (await member.get(path))[0] == status
    finally:
        starting.cancel()
        await server.stop()


async def test_member_is_not_ready_before_its_client_port_is_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def listen_later(*arguments) -> None:
        member = Member(server, log)
        await member.channel.close()
        statuses.extend([(await member.get(path))[0] for path in ("/readyz", "/health")])
        await listen(*arguments)

    statuses: list[int] = []
    listen, log = Listeners.listen_to_clients, Lines()
    monkeypatch.setattr(Listeners, "listen_to_clients", listen_later)
    settings = config(tmp_path, listen_metrics_urls=("http://127.0.0.1:0",))
    server = MemberServer(settings, Logger((log,), Level.INFO), asyncio.get_running_loop())
    await server.start()
    await server.stop()
    assert statuses == [503, 503]


async def test_member_with_authentication_warns_if_both_ports_trust_one_authority(
    tmp_path: Path,
) -> None:
    (ca := tmp_path / "ca.crt").write_bytes(Authority().certificate)
    flags = {"trusted_ca_file": str(ca), "peer_trusted_ca_file": str(ca)}
    for has_auth in (False, True):
        async with running(tmp_path / "data", **flags) as member:
            assert any("trust the same CA" in line["msg"] for line in member.log.lines) == has_auth
            if not has_auth:
                auth = grpc_stubs.AuthStub(member.channel)
                user = rpc_pb2.AuthUserAddRequest(name="root", options={"no_password": True})
                await auth.UserAdd(user)
                await auth.UserGrantRole(rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root"))
                await auth.AuthEnable(rpc_pb2.AuthEnableRequest())


@pytest.mark.parametrize("is_abstract", [False, True])
async def test_member_notifies_systemd_once_when_it_starts_serving_clients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_abstract: bool
) -> None:
    # spec/config.md §7, case 28
    path = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.setblocking(False)
        systemd.bind("\0" + path if is_abstract else path)
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + path if is_abstract else path)
        async with running(tmp_path / "data") as member:
            assert systemd.recv(100) == b"READY=1"
            await member.kv.Put(rpc_pb2.PutRequest(key=b"k"))
        with pytest.raises(BlockingIOError):
            systemd.recv(100)


async def test_missing_systemd_socket_does_not_stop_the_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "nowhere"))
    async with running(tmp_path / "data") as member:
        (line,) = member.log.find("failed to notify systemd for readiness")
        assert line["error"] == "No such file or directory"


async def test_start_defragments_if_enough_space_would_be_freed(tmp_path: Path) -> None:
    # --bootstrap-defrag-threshold-megabytes
    async with running(tmp_path) as member:
        for number in range(12):
            await member.kv.Put(rpc_pb2.PutRequest(key=b"%d" % number, value=b"x" * 300_000))
        async with asyncio.timeout(60):  # until all of it has reached the file
            while (await member.maintenance.Status(rpc_pb2.StatusRequest())).dbSize < 3_500_000:
                pass
        answer = await member.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(key=b"0", range_end=b"9~"))
        await member.kv.Put(rpc_pb2.PutRequest(key=b"kept", value=b"v"))
        revision = answer.header.revision
        await member.kv.Compact(rpc_pb2.CompactionRequest(revision=revision, physical=True))
    async with running(tmp_path, bootstrap_defrag_threshold_megabytes=500) as member:
        (skipped,) = member.log.find("Skipping defragmentation")
        assert skipped["current-db-size-bytes"] > 3_000_000
        assert not member.log.find("finished defragment")
    async with running(tmp_path, bootstrap_defrag_threshold_megabytes=1) as member:
        (done,) = member.log.find("finished defragment")
        assert done["size-after"] < 1_000_000 < done["size-before"]
        status = await member.maintenance.Status(rpc_pb2.StatusRequest())
        assert status.dbSize < done["size-before"] / 4  # a flush may have added a page or two
        found = await member.kv.Range(rpc_pb2.RangeRequest(key=b"kept"))
        assert found.kvs[0].value == b"v"


@pytest.mark.parametrize("is_enabled", [True, False])
async def test_health_service_can_report_not_serving_during_a_defragmentation(
    tmp_path: Path, is_enabled: bool
) -> None:
    # The feature gate StopGRPCServiceOnDefrag (spec/observability.md §5).
    gates = {"StopGRPCServiceOnDefrag": is_enabled}
    async with running(tmp_path, feature_gates=gates) as member:
        watch = grpc_stubs.HealthStub(member.channel).Watch(health_pb2.HealthCheckRequest())
        serving, not_serving = health_pb2.HealthCheckResponse.SERVING, 2
        assert (await watch.read()).status == serving
        next_status = asyncio.ensure_future(watch.read())
        await member.maintenance.Defragment(rpc_pb2.DefragmentRequest())
        if is_enabled:
            assert (await next_status).status == not_serving
            assert (await watch.read()).status == serving
        else:
            # Earlier messages have arrived, because they use the same connection.
            assert not next_status.done()
        watch.cancel()
        await asyncio.gather(next_status, return_exceptions=True)


def addresses(name: str) -> str:
    return {"m.example.com": "10.0.0.1", "six.example.com": "fd00::1"}.get(name, "")


@pytest.mark.parametrize(
    ("url", "resolved"),
    [
        ("http://m.example.com:2380", "http://10.0.0.1:2380"),
        ("https://six.example.com:1", "https://[fd00::1]:1"),
        ("http://unknown:1", "http://unknown:1"),
        ("http://localhost:1", "http://localhost:1"),
        ("http://10.0.0.9:1", "http://10.0.0.9:1"),
        ("unix://m.example.com:1", "unix://m.example.com:1"),
    ],
)
def test_urls_that_resolve_to_the_same_address_compare_as_equal(url: str, resolved: str) -> None:
    assert resolved_url(url, addresses) == resolved


def test_url_with_a_host_name_equals_the_url_with_that_hosts_ip_address(tmp_path: Path) -> None:
    """URLs are compared as text first, then after name resolution (spec/cluster.md §2.1 rule 1)."""

    def validate_urls(listed: str, *advertised: str) -> None:
        flags = {"initial-advertise-peer-urls": advertised, "initial-cluster": f"default={listed}"}
        refuse_contradictions(config(tmp_path, **flags), addresses)

    validate_urls("http://m.example.com:1", "http://10.0.0.1:1")
    with pytest.raises(FatalError) as refusal:
        validate_urls("http://m.example.com:1", "http://10.0.0.2:1")
    assert 'resolved urls: "http://10.0.0.2:1" != "http://10.0.0.1:1"' in str(refusal.value)
    with pytest.raises(FatalError, match=r"^--initial-advertise-peer-urls has .* but"):
        validate_urls("http://m.example.com:1", "http://m.example.com:1", "http://10.0.0.2:1")


@pytest.mark.parametrize(
    ("urls", "host"),
    [
        (["http://10.0.0.1:1", "http://10.0.0.2:1"], "10.0.0.1"),
        (["http://localhost:1", "http://m.example.com:1", "http://127.0.0.1:1"], ""),
        (["http://0.0.0.0:1", "http://[::1]:1", "https://[fd00::1]:1"], "fd00::1"),
        (["unix://10.0.0.1:1"], "10.0.0.1"),
        ([], ""),
    ],
)
def test_outgoing_connections_use_the_configured_local_address(urls: list[str], host: str) -> None:
    # The feature gate SetMemberLocalAddr (spec/config.md §2.8).
    assert local_host(urls) == host


async def test_missing_local_address_is_logged(tmp_path: Path) -> None:
    gates = {"SetMemberLocalAddr": True}
    async with running(tmp_path, feature_gates=gates) as member:
        text = "unable to set a member local address due to lack of suitable local addresses"
        (line,) = member.log.find(text)
        assert line["advertise-peer-urls"] == ["http://localhost:2380"]


async def test_empty_wal_volume_is_damage_only_after_the_operator_confirms_it(
    tmp_path: Path,
) -> None:
    async def start() -> None:
        async with running(tmp_path / "data", wal_dir=str(wal)):
            pass

    wal = tmp_path / "volume"
    await start()
    wal.rename(tmp_path / "unmounted")
    wal.mkdir()
    with pytest.raises(FatalError, match="is its volume mounted") as refusal:
        await start()
    assert not isinstance(refusal.value, DamagedLog)
    (wal / "lost.damaged").touch()
    with pytest.raises(DamagedLog):
        await start()


async def test_authors_that_were_copied_to_other_data_are_deleted(tmp_path: Path) -> None:
    async with running(tmp_path / "old") as member:
        await member.kv.Put(rpc_pb2.PutRequest(key=b"k"))
    shutil.copytree(tmp_path / "old/member/authors", tmp_path / "new/member/authors")
    for name, count in ("old", 1), ("new", 0):
        async with running(tmp_path / name) as member:
            assert len(await member.server._core.storage.authors.find([2])) == count
