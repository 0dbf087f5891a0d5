"""An error names the address, the cause and the next step, also in a script."""

from __future__ import annotations

import gzip
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from kvserver.client import CallFailed, Client, ClientConfig, Endpoint
from kvserver.errors import Code
from kvserver.tools.kvctl.advice import advice_for
from kvserver.tools.kvctl.connection import failure_text
from kvserver.tools.kvutl.main import run as kvutl
from tests.support.members.servers import ServerProcess, wait_for_output
from tests.tools.cli.calling import Result, call

CLOSED = "127.0.0.1:1"
COMMANDS = (
    "get a",
    "get a --stream",
    "get a --at=now",
    "put a b",
    "lease grant 5",
    "log",
    "member list",
    "endpoint status",
    "endpoint status --cluster",
    "endpoint health",
    "endpoint hashkv",
    "defrag",
    "move-leader 1",
    "snapshot save file",
    "top",
    "check perf",
    "auth enable",
)
NOT_CONNECTED = "failed to connect to all addresses; last error: UNKNOWN: ipv4:10.0.0.1:2379: "
REASONS = {
    f"{NOT_CONNECTED}Failed to connect to remote host: Connection refused": "connection refused",
    f"{NOT_CONNECTED}Timeout occurred: FD Shutdown": "the connection attempt timed out",
    f"{NOT_CONNECTED}connect: No route to host (113)": "no route to host",
    f"{NOT_CONNECTED}Socket closed": "the connection was closed",
    f"{NOT_CONNECTED}words of a later release": "the connection failed",
    "errors resolving a:2379: [field:hostname lookup]": "the host name can't be resolved",
    "Received http2 header with status: 404": "this is not a client port of Keydeck or etcd",
}


@pytest.mark.parametrize("command", COMMANDS)
def test_command_without_a_connection_names_the_address_and_a_next_step(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    result = call(f"--endpoints={CLOSED}", "--command-timeout=100ms", *command.split())
    assert result.code != 0
    assert CLOSED in result.err and "\nHint: " in result.err and "ipv4:" not in result.err


def test_closed_port_is_told_from_a_silent_one() -> None:
    result = call(f"--endpoints={CLOSED}", "--command-timeout=60s", "endpoint", "status")
    assert f"{CLOSED} (connection refused)" in result.err
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        result = call(f"--endpoints={address}", "--command-timeout=100ms", "endpoint", "status")
    assert "timed out" in result.err and "kvctl doctor" in result.err


def test_failed_read_names_every_endpoint_that_refused() -> None:
    endpoints = (Endpoint.parse(CLOSED), Endpoint.parse("127.0.0.1:2"))
    config = ClientConfig(endpoints, timeout_seconds=60, connect_seconds=60, waits_for_ready=False)
    with Client(config) as client, pytest.raises(CallFailed) as caught:
        client.get("a")
    assert failure_text(caught.value) == f"{endpoints[0]}, {endpoints[1]}: connection refused"


@pytest.mark.parametrize("message", REASONS)
def test_error_of_grpc_gets_plain_words_and_advice(message: str) -> None:
    text = failure_text(CallFailed(Code.UNAVAILABLE, message, "a:2379", was_sent=False))
    assert text == f"a:2379: {REASONS[message]}" and advice_for(text)


def test_write_without_a_response_is_reported_as_possibly_applied() -> None:
    failure = CallFailed(Code.UNAVAILABLE, "Socket closed", "a:2379", was_sent=True, is_write=True)
    assert "before you repeat" in advice_for(failure_text(failure))[0]


def test_error_of_a_member_keeps_the_line_of_etcdctl(
    kvctl: Callable[..., Result], server: ServerProcess
) -> None:
    error, endpoint, hint = kvctl("get", "a", "--rev=999").err.splitlines()
    assert error == "Error: etcdserver: mvcc: required revision is a future revision"
    assert endpoint == f"Endpoint: {server.client_url}" and hint.startswith("Hint: ")


@pytest.mark.integration
def test_member_is_found_by_its_name(kvctl: Callable[..., Result], server: ServerProcess) -> None:
    updated = kvctl("member", "update", server.name, f"--peer-urls={server.peer_url}")
    assert "updated in cluster" in updated.out
    assert "Leadership transferred" in kvctl("move-leader", server.name).out
    assert "No member has this name" in kvctl("member", "remove", "nobody").err
    assert "No member has this name" in kvctl("move-leader", "nobody").err


@pytest.mark.integration
def test_command_that_waits_for_the_cluster_says_why() -> None:
    command = [sys.executable, "-m", "kvserver.tools.kvctl", f"--endpoints={CLOSED}", "watch", "a"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        try:
            assert CLOSED.encode() in wait_for_output(process, b"still trying", 60)
        finally:
            process.kill()


@pytest.mark.parametrize("command", ["restore", "status"])
def test_snapshot_command_of_the_other_tool_is_named(command: str) -> None:
    assert f"Use kvutl snapshot {command}" in call("snapshot", command, "b.db", "--name=a").err


@pytest.mark.parametrize("command", ["snapshot status", "snapshot verify", "snapshot restore"])
def test_compressed_backup_is_recognized(command: str, tmp_path: Path, capsys) -> None:
    path = tmp_path / "b.db.gz"
    path.write_bytes(gzip.compress(bytes(10_000)))
    assert kvutl([*command.split(), str(path)]) == 1
    assert f"{path} is compressed with gzip. Unpack it first" in capsys.readouterr().err


def test_failed_sign_in_names_all_endpoints_and_the_quorum() -> None:
    result = call(
        f"--endpoints={CLOSED},127.0.0.1:2", "--user=a:b", "--command-timeout=1s", "get", "a"
    )
    assert f"{CLOSED}, 127.0.0.1:2" in result.err and "needs a quorum" in result.err
