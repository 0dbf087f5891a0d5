"""The members and clusters of `kvserver.testing`."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest

from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing import Cluster, Member, ServerFailed, running_cluster, running_member
from tests.support import grpc_stubs as services
from tests.support.access.certificates import Authority
from tests.support.members.clusters import retry_during_elections
from tests.support.members.servers import STOPPED, wait_until

pytestmark = pytest.mark.integration

SECONDS_MAX = 120
RUN_UNTIL_KILLED = """
import os, sys
from kvserver.testing import running_cluster

with running_cluster(2) as cluster:
    cluster.members[0].pause()
    if (child := os.fork()) == 0:  # a child that outlives its parent
        sys.stdin.read()
        os._exit(0)
    os.setpgid(child, child)
    first, second = (member._process for member in cluster.members)
    print(first.pid, second.pid, first.data_dir, flush=True)
    sys.stdin.read()
"""


def put(member: Member, key: bytes) -> None:
    with grpc.insecure_channel(f"{member.host}:{member.port}") as channel:
        call = services.KVStub(channel).Put
        retry_during_elections(lambda: call(rpc.PutRequest(key=key), timeout=SECONDS_MAX))


def local_keys(member: Member) -> list[bytes]:
    """The keys that the member has, read without retries and without asking the leader."""
    request = rpc.RangeRequest(key=b"\0", range_end=b"\0", serializable=True)
    with grpc.insecure_channel(f"{member.host}:{member.port}") as channel:
        return [kv.key for kv in services.KVStub(channel).Range(request, timeout=SECONDS_MAX).kvs]


def test_cluster_elects_another_leader_while_the_leader_is_paused(keydeck_cluster: Cluster) -> None:
    old = keydeck_cluster.leader()
    old.pause()
    new = keydeck_cluster.leader()
    assert new is not old
    with grpc.insecure_channel(f"{new.host}:{new.port}") as channel:
        status = services.MaintenanceStub(channel).Status(rpc.StatusRequest(), timeout=SECONDS_MAX)
    assert status.leader == status.header.member_id
    put(new, b"missed")
    old.resume()
    assert local_keys(old) == [b"missed"]


def test_members_start_one_by_one_after_all_have_ended(keydeck_cluster: Cluster) -> None:
    first, second, third = keydeck_cluster.members
    endpoints = keydeck_cluster.endpoints
    put(first, b"kept")
    first.kill()
    second.kill()
    with pytest.raises(ServerFailed, match="too many members are stopped"):
        keydeck_cluster.leader()
    third.pause()
    third.stop()
    assert third._process.wait_exit(0) == STOPPED
    first.start()
    third.start()
    assert local_keys(first) == local_keys(third) == [b"kept"]
    assert keydeck_cluster.endpoints == endpoints


def test_end_of_the_block_kills_a_paused_member_and_removes_its_data() -> None:
    with pytest.raises(KeyError), running_member() as member:
        member.pause()
        assert member._process.data_dir.is_dir()
        raise KeyError
    assert not member._process.running()
    assert not member._process.data_dir.parent.exists()


def test_member_outlives_the_thread_that_started_it() -> None:
    with ExitStack() as stack:
        with ThreadPoolExecutor() as pool:
            member = pool.submit(stack.enter_context, running_member()).result()
        put(member, b"k")
        assert local_keys(member) == [b"k"]


def is_running(pid: str) -> bool:
    """Whether a process exists and isn't a zombie, whose command line is empty."""
    try:
        return bool(Path("/proc", pid, "cmdline").read_bytes())
    except (FileNotFoundError, ProcessLookupError):
        return False


def test_members_and_their_data_are_gone_after_their_parent_was_killed() -> None:
    command = [sys.executable, "-c", RUN_UNTIL_KILLED]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, process_group=0) as parent:
        assert parent.stdout is not None
        *pids, data = parent.stdout.readline().split(maxsplit=2)
        assert all(map(is_running, pids))
        data_dir = Path(data.strip())
        assert data_dir.is_dir()
        os.killpg(parent.pid, signal.SIGKILL)
        wait_until(lambda: not any(map(is_running, pids)), SECONDS_MAX, "the members have ended")
    wait_until(lambda: not data_dir.parent.parent.exists(), SECONDS_MAX, "the data is removed")


def test_environment_and_modules_of_the_caller_do_not_affect_the_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "uvloop.py").write_text("raise SystemExit")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ETCD_NAME", "production")
    monkeypatch.setenv("PYTHONOPTIMIZE", "1")
    with running_member() as member:
        assert local_keys(member) == []
        assert "ready to serve client requests" in member.log()


def test_relative_paths_of_certificates_work_also_after_a_change_of_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority()
    certificate, key = authority.issue("member", "127.0.0.1").write(tmp_path, "member")
    flags = [f"--cert-file={Path(certificate).name}", "--key-file", Path(key).name]
    credentials = grpc.ssl_channel_credentials(authority.certificate)
    monkeypatch.chdir(tmp_path)
    with running_member(flags=flags) as member:
        assert member.endpoint == f"https://127.0.0.1:{member.port}"
        monkeypatch.chdir("/")
        member.stop()
        member.start()
        with grpc.secure_channel(f"{member.host}:{member.port}", credentials) as channel:
            services.KVStub(channel).Put(rpc.PutRequest(key=b"k"), timeout=SECONDS_MAX)


def test_failed_start_shows_the_log_of_the_member() -> None:
    failure = pytest.raises(ServerFailed, match=r"(?s)ended before it was ready.*no-such-flag")
    with failure, running_member(flags=["--no-such-flag", "--log-level=warn"]):
        pass


@pytest.mark.parametrize(
    ("size", "flags", "message"),
    [
        (0, [], "at least one member"),
        (1, "--log-level=debug", "must be a list"),
        (1, ["--data-dir", "mine"], "--data-dir can't be set"),
        (1, ["-listen-client-urls=http://127.0.0.1:1"], "--listen-client-urls can't be set"),
    ],
)
def test_invalid_arguments_are_rejected(size: int, flags: list[str], message: str) -> None:
    with pytest.raises(ValueError, match=message), running_cluster(size, flags=flags):
        pass
