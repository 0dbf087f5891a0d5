"""The client against real members: failover of reads, writes at most once, tokens renewed."""

from __future__ import annotations

import hashlib
import io
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvserver.admin.fan_out import fan_out
from kvserver.client import CallFailed, Client, ClientConfig, Endpoint
from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from kvserver.testing import running_member
from tests.support.access.clusters import enable_auth
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ServerProcess, kinds

SECONDS_MAX = 60.0
"""A timeout that only a hanging test reaches."""


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("http://h:1", Endpoint("h", 1)),
        ("https://h:1/", Endpoint("h", 1, True)),
        ("h:1", Endpoint("h", 1)),
        ("http://h", Endpoint("h", 2379)),
        (" http://[::1]:2379 ", Endpoint("::1", 2379)),
    ],
)
def test_endpoint_is_parsed_and_survives_a_round_trip(text: str, expected: Endpoint) -> None:
    assert Endpoint.parse(text) == expected
    assert Endpoint.parse(str(expected)) == expected


@pytest.mark.parametrize(
    "text", ["", "http://", "ftp://h:1", "http://h:x", "http://h:1/p", "http://u@h:1", "unix:///x"]
)
def test_invalid_endpoints_are_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        Endpoint.parse(text)


def test_endpoint_without_a_scheme_uses_tls_if_another_one_does() -> None:
    """Otherwise a failover would send the password in plain text."""
    endpoints = ClientConfig.of("a:1, https://b:1,http://c:1").endpoints
    assert [endpoint.is_tls for endpoint in endpoints] == [True, True, False]


@pytest.mark.parametrize(
    ("endpoint", "options", "text"),
    [
        ("h:1", {"timeout_seconds": None}, "positive number"),
        ("h:1", {"timeout_seconds": 0}, "positive number"),
        ("h:1", {"receive_bytes_max": 2**31}, "below 2 GiB"),
        ("h:1", {"password": "pw"}, "given together"),
        ("h:1", {"user": "ada"}, "given together"),
        ("h:1", {"user": "ada", "password": "pw", "token": "t"}, "either"),
        ("http://ada:pw@h:1", {}, "can't contain credentials"),
        ("http://h:1/app", {}, "only scheme, host and port"),
        ("http://h:1", {"server_name": "db"}, "options for TLS"),
    ],
)
def test_options_that_would_be_ignored_are_rejected(endpoint: str, options, text: str) -> None:
    with pytest.raises(ValueError, match=text):
        Client(endpoint, **options)


@pytest.fixture(scope="module", params=kinds())
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory):
    with running_cluster(request.param, tmp_path_factory.mktemp("client")) as [member]:
        yield member


@pytest.fixture
def dead() -> Iterator[Endpoint]:
    """An endpoint whose port is reserved but has no listener."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        yield Endpoint("127.0.0.1", taken.getsockname()[1])


@pytest.fixture
def client(server: ServerProcess, dead: Endpoint) -> Iterator[Client]:
    """A client whose first endpoint is dead and whose second one works."""
    client = Client(ClientConfig((dead, server.client_endpoint), connect_seconds=SECONDS_MAX))
    yield client
    client.close()


def put(key: bytes, **more: object) -> rpc_pb2.PutRequest:
    return rpc_pb2.PutRequest(key=key, value=b"v", **more)


@pytest.mark.integration
def test_read_uses_an_endpoint_that_answers(client: Client) -> None:
    answer = client.read(lambda s: s.kv.Range, rpc_pb2.RangeRequest(key=b"k"), SECONDS_MAX)
    assert answer.header.revision >= 1


def test_write_uses_an_endpoint_that_answers(client: Client) -> None:
    first = client.write(lambda s: s.kv.Put, put(b"once"), SECONDS_MAX).header.revision
    assert client.write(lambda s: s.kv.Put, put(b"once"), SECONDS_MAX).header.revision == first + 1


def test_rejected_request_is_not_retried_on_another_endpoint(client: Client) -> None:
    with pytest.raises(CallFailed) as caught:
        client.read(
            lambda s: s.kv.Range, rpc_pb2.RangeRequest(key=b"k", revision=10**9), SECONDS_MAX
        )
    assert caught.value.code is Code.OUT_OF_RANGE
    assert "future revision" in caught.value.message


def test_rejected_write_is_reported_as_not_applied(client: Client) -> None:
    with pytest.raises(CallFailed) as caught:
        client.write(lambda s: s.kv.Put, put(b"k", lease=77), SECONDS_MAX)
    assert caught.value.code is Code.NOT_FOUND
    assert not caught.value.is_outcome_unknown


def test_write_without_a_connection_is_reported_as_not_applied(dead: Endpoint) -> None:
    client = Client(ClientConfig((dead,)))
    with pytest.raises(CallFailed) as caught:
        client.write(lambda s: s.kv.Put, put(b"k"), SECONDS_MAX)
    assert caught.value.code is Code.UNAVAILABLE
    assert "Connection refused" in caught.value.message
    assert not caught.value.is_outcome_unknown
    client.close()


@pytest.mark.integration
def test_endpoints_that_are_no_members_are_skipped(connect) -> None:
    """The first never answers, and the second is a metrics port."""
    with socket.create_server(("127.0.0.1", 0)) as silent, running_member() as member:
        ports = silent.getsockname()[1], member._process.metrics_port, member.port
        writer, watcher = (connect([f"127.0.0.1:{port}" for port in ports]) for _ in range(2))
        with watcher.watch("key") as events:
            writer.put("key", "v")
            assert events.get(SECONDS_MAX)


def test_request_to_all_members_returns_one_result_per_member(
    client: Client, server: ServerProcess, dead: Endpoint
) -> None:
    answers = fan_out(
        client,
        [dead, server.client_endpoint],
        lambda s: s.maintenance.Status,
        rpc_pb2.StatusRequest(),
        SECONDS_MAX,
    )
    assert [answer.endpoint for answer in answers] == [dead, server.client_endpoint]
    assert answers[0].failure is not None
    assert answers[0].failure.code is Code.UNAVAILABLE
    assert answers[1].response is not None
    assert answers[1].response.raftTerm >= 1


@pytest.fixture(scope="module", params=kinds())
def auth_server(request, tmp_path_factory) -> Iterator[ServerProcess]:
    directory: Path = tmp_path_factory.mktemp("auth_server")
    with running_cluster(request.param, directory, flags=["--bcrypt-cost=4"]) as [member]:
        client = member.client()
        client.write(lambda s: s.kv.Put, put(b"/pub/a"), SECONDS_MAX)
        enable_auth(client)
        client.close()
        yield member


def signed_in(server: ServerProcess, user: str, password: str = "pw") -> Client:
    return Client(ClientConfig((server.client_endpoint,), user=user, password=password))


@pytest.mark.integration
def test_user_can_read_what_the_roles_allow(auth_server: ServerProcess) -> None:
    client = signed_in(auth_server, "rita")
    assert (
        client.read(lambda s: s.kv.Range, rpc_pb2.RangeRequest(key=b"/pub/a"), SECONDS_MAX).count
        == 1
    )
    with pytest.raises(CallFailed) as caught:
        client.read(lambda s: s.kv.Range, rpc_pb2.RangeRequest(key=b"/other"), SECONDS_MAX)
    assert caught.value.code is Code.PERMISSION_DENIED
    client.close()


def test_wrong_password_raises_the_servers_error(auth_server: ServerProcess) -> None:
    client = signed_in(auth_server, "rita", "wrong")
    with pytest.raises(CallFailed, match="authentication failed"):
        client.read(lambda s: s.kv.Range, rpc_pb2.RangeRequest(key=b"/pub/a"), SECONDS_MAX)
    client.close()


@pytest.mark.integration
def test_client_gets_a_new_auth_token_after_a_member_restart(auth_server: ServerProcess) -> None:
    """Simple tokens exist only in memory, so a restart invalidates them (spec/auth.md)."""
    client = signed_in(auth_server, "root")
    request = rpc_pb2.RangeRequest(key=b"/other")
    client.read(lambda s: s.kv.Range, request, SECONDS_MAX)
    client.transport._known.token = "forgotten.1"
    assert client.read(lambda s: s.kv.Range, request, SECONDS_MAX).count == 0
    client.transport._known.token = "forgotten.1"
    client.write(lambda s: s.kv.Put, put(b"/other"), SECONDS_MAX)
    client.close()


@pytest.fixture(params=kinds("3.4"))
def jwt_server(request, tmp_path: Path) -> Iterator[ServerProcess]:
    """A member that issues JWTs, which contain the auth revision."""
    key = tmp_path / "token.key"
    key.write_text("a secret of some length, for tests")
    flags = [f"--auth-token=jwt,sign-method=HS256,priv-key={key},ttl=10m", "--bcrypt-cost=4"]
    with running_cluster(request.param, tmp_path, flags=flags) as [member]:
        client = member.client()
        enable_auth(client)
        client.close()
        yield member


@pytest.mark.integration
def test_client_gets_a_new_auth_token_after_a_role_change(jwt_server: ServerProcess) -> None:
    """Every change of users or roles invalidates older JWTs (spec/auth.md §2)."""
    client, other = signed_in(jwt_server, "root"), signed_in(jwt_server, "root")
    read = rpc_pb2.RangeRequest(key=b"/other")

    def change(role: str) -> None:
        other.write(lambda s: s.auth.RoleAdd, rpc_pb2.AuthRoleAddRequest(name=role), SECONDS_MAX)

    client.read(lambda s: s.kv.Range, read, SECONDS_MAX)
    change("one")
    assert client.read(lambda s: s.kv.Range, read, SECONDS_MAX).count == 0
    change("two")
    client.write(lambda s: s.kv.Put, put(b"/other"), SECONDS_MAX)
    change("three")
    [result] = fan_out(client, client.config.endpoints, lambda s: s.kv.Range, read, SECONDS_MAX)
    assert result.failure is None
    client.close()
    other.close()


def test_credentials_are_ignored_while_authentication_is_disabled(
    server: ServerProcess,
) -> None:
    client = signed_in(server, "rita")
    assert client.read(
        lambda s: s.kv.Range, rpc_pb2.RangeRequest(key=b"k"), SECONDS_MAX
    ).header.revision
    client.close()


@pytest.mark.parametrize(("other", "implementation"), [("aetcd", "upb"), ("etcd3", "python")])
@pytest.mark.integration
def test_another_etcd_client_can_be_imported_too(other: str, implementation: str) -> None:
    variables = os.environ | {"PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": implementation}
    program = f"import {other}, kvserver.client"
    subprocess.run([sys.executable, "-c", program], env=variables, check=True)


@pytest.mark.integration
def test_snapshot_is_written_to_an_upload_that_cannot_be_flushed(client: Client) -> None:
    def flush() -> None:
        raise io.UnsupportedOperation

    chunks: list[bytes] = []
    client.snapshot(SimpleNamespace(write=chunks.append, flush=flush))
    data = b"".join(chunks)
    assert hashlib.sha256(data[:-32]).digest() == data[-32:]


def test_snapshot_is_complete_after_short_writes(client: Client, tmp_path: Path) -> None:
    class Socket(io.FileIO):
        def write(self, data) -> int:
            return super().write(data[:1000])

    with Socket(tmp_path / "backup.db", "w") as file:
        client.snapshot(file)
    data = (tmp_path / "backup.db").read_bytes()
    assert hashlib.sha256(data[:-32]).digest() == data[-32:]
