"""Signals, the lock on the data directory, environment variables and file modes of the server."""

from __future__ import annotations

import inspect
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from kvserver.app.server import MemberServer
from kvserver.limits import SHUTDOWN_GRACE_SECONDS_MIN
from kvserver.proto import rpc_pb2 as rpc
from tests.e2e.ledger import Ledger, Load, audit
from tests.support import grpc_stubs as services
from tests.support.members.servers import KEYDECK_COMMAND, STOPPED, ServerProcess, wait_until
from tests.support.tiers import require_root

pytestmark = pytest.mark.real_starts

STOP_SECONDS_MAX = 60.0
"""Timeout for a stop on a busy machine. The first test checks the server's own limits."""


def test_shutdown_grace_periods_add_up_to_less_than_1_5_seconds() -> None:
    grace_seconds = inspect.signature(MemberServer.stop).parameters["grace_seconds"].default
    assert grace_seconds + SHUTDOWN_GRACE_SECONDS_MIN < 1.5


def test_sigterm_ends_an_idle_member(member: ServerProcess) -> None:
    assert member.terminate(STOP_SECONDS_MAX) == STOPPED


def test_member_stopped_by_sigint_reports_sigint_as_its_exit_status(member: ServerProcess) -> None:
    assert member.process is not None
    member.process.send_signal(signal.SIGINT)
    assert member.wait_exit(STOP_SECONDS_MAX) == -signal.SIGINT


@pytest.mark.system("host")
def test_member_running_as_pid_1_exits_with_status_0_on_sigterm(make_member) -> None:  # type: ignore[no-untyped-def]
    require_root("namespaces")
    member = make_member()
    member.command = ("unshare", "--pid", "--fork", "--kill-child", *member.command)
    member.start()
    (child,) = Path(f"/proc/{member.pid}/task/{member.pid}/children").read_text().split()
    os.kill(int(child), signal.SIGTERM)
    assert member.wait_exit(STOP_SECONDS_MAX) == 0


@pytest.fixture
def default_sighup() -> Iterator[None]:
    """Restore the default action for SIGHUP, which `nohup` and its children ignore."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)


@pytest.mark.usefixtures("default_sighup")
def test_signals_that_etcd_ignores_are_ignored(make_member) -> None:  # type: ignore[no-untyped-def]
    member = make_member()
    member.start()
    assert member.process is not None
    for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGIO):
        member.process.send_signal(number)
    assert member.answers()
    member.process.send_signal(signal.SIGHUP)
    assert member.wait_exit(STOP_SECONDS_MAX) == -signal.SIGHUP


def test_sigterm_stops_a_member_under_load_with_open_streams(member: ServerProcess) -> None:
    """Open watches and running calls don't delay the end, and no acknowledged write is lost."""
    ledger = Ledger()
    with grpc.insecure_channel(member.endpoint) as channel:
        create = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"never"))
        watch = services.WatchStub(channel).Watch(iter([create]))
        assert next(watch).created
        with Load(member, ledger, 0) as load:
            load.wait_for(300)
            assert member.terminate(STOP_SECONDS_MAX) == STOPPED, member.log()
        with pytest.raises(grpc.RpcError):
            next(watch)
    member.start()
    audit(member, ledger)


def test_second_process_on_a_data_directory_fails(
    member: ServerProcess,
    make_member,  # type: ignore[no-untyped-def]
) -> None:
    other = make_member()
    other.data_dir = member.data_dir
    other.client_port = other.peer_port = 0
    other.spawn()
    assert other.process is not None
    assert other.process.wait(60) != 0
    member.wait_ready()
    with grpc.insecure_channel(member.endpoint) as channel:
        services.KVStub(channel).Put(rpc.PutRequest(key=b"a"), timeout=60)


def test_unknown_etcd_environment_variables_do_not_stop_the_member(make_member) -> None:  # type: ignore[no-untyped-def]
    member = make_member(environment={"ETCD_NO_SUCH_THING": "1", "ETCD_LOG_LEVEL": "info"})
    member.start()
    assert member.terminate() == STOPPED
    assert "ready to serve client requests" in member.log(100_000)
    lines = [json.loads(line) for line in member.log(100_000).splitlines() if line[:1] == "{"]
    assert lines and all({"level", "ts", "caller", "msg"} <= line.keys() for line in lines)


def test_version_flag_prints_the_version_without_starting_a_member() -> None:
    done = subprocess.run(
        [*KEYDECK_COMMAND, "--version"], capture_output=True, text=True, timeout=30
    )
    assert done.returncode == 0, done.stderr
    assert "etcd Version: " in done.stdout


@pytest.mark.parametrize("name", ["gateway", "grpc-proxy"])
def test_proxy_subcommand_fails_and_refers_to_etcds_own(name: str) -> None:
    done = subprocess.run(
        [*KEYDECK_COMMAND, name, "start"], capture_output=True, text=True, timeout=30
    )
    assert done.returncode == 1
    assert done.stderr.endswith(f"`etcd {name}` works in front of Keydeck.\n")


def test_data_directory_is_accessible_to_its_owner_only(member: ServerProcess) -> None:
    """Directories have mode 0700 and files 0600."""
    member.terminate()  # a running member renames files
    for path in (member.data_dir, *member.data_dir.rglob("*")):
        wanted = 0o700 if path.is_dir() else 0o600
        assert path.stat().st_mode & 0o777 == wanted, path


def test_raft_snapshot_removes_older_received_database_files(make_member) -> None:  # type: ignore[no-untyped-def]
    member = make_member("--snapshot-count=5")
    member.start()
    unused = member.data_dir / "member" / "snap" / f"{1:016x}.snap.db"
    newer = unused.with_name(f"{10**6:016x}.snap.db")
    unused.touch()
    newer.touch()
    with grpc.insecure_channel(member.endpoint) as channel:
        for _ in range(10):
            services.KVStub(channel).Put(rpc.PutRequest(key=b"a"), timeout=60)
    wait_until(lambda: not unused.exists(), STOP_SECONDS_MAX, "a snapshot removes the database")
    assert newer.exists()
