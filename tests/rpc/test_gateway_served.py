"""The JSON gateway on a running member: cases that the comparison with etcd doesn't cover."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator

import pytest

from kvserver.proto import rpc_pb2
from tests.rpc.member import SECONDS_MAX, RpcClient
from tests.support.clients.gateway_client import GatewayClient, b64
from tests.support.members.servers import keydeck_server, running, wait_until

pytestmark = pytest.mark.integration

KEY = b64(b"foo")


@pytest.fixture
def client(rpc_client: RpcClient) -> GatewayClient:
    return GatewayClient(rpc_client.server.client_port)


def handled(rpc_client: RpcClient, method: str, code: str) -> int:
    """The number of calls of a method that ended with a code, from the metrics."""
    text = rpc_client.server.http_get("/metrics")
    labels = f'grpc_code="{code}",grpc_method="{method}"'
    found = re.search(rf"^grpc_server_handled_total{{{labels}.*}} (\d+)$", text, re.MULTILINE)
    assert found, labels
    return int(found[1])


def test_gateway_calls_are_counted_in_grpc_metrics(
    rpc_client: RpcClient, client: GatewayClient
) -> None:
    before = handled(rpc_client, "Put", "OK"), handled(rpc_client, "Range", "InvalidArgument")
    client.ask("/v3/kv/put", {"key": KEY})
    client.ask("/v3/kv/range")
    after = handled(rpc_client, "Put", "OK"), handled(rpc_client, "Range", "InvalidArgument")
    assert after == (before[0] + 1, before[1] + 1)


def test_gateway_watch_ends_when_its_client_disconnects(
    rpc_client: RpcClient, client: GatewayClient
) -> None:
    """A disconnect looks the same as a half-close."""
    before = handled(rpc_client, "Watch", "Canceled")
    with client.stream("/v3/watch", {"create_request": {"key": KEY}}) as lines:
        assert next(lines)["result"]["created"]
    wait_until(lambda: handled(rpc_client, "Watch", "Canceled") > before, SECONDS_MAX, "canceled")


def test_pending_gateway_lock_request_is_cancelled_when_its_client_disconnects(
    rpc_client: RpcClient, client: GatewayClient
) -> None:
    """See spec/concurrency.md B5."""
    rpc_client.grant(0xABC, 0xDEF)
    held = client.ask("/v3/lock/lock", {"name": b64(b"gone"), "lease": str(0xABC)})
    assert held.json["key"] == b64(b"gone/abc")
    body = b'{"name":"%b","lease":"%d"}' % (b64(b"gone").encode(), 0xDEF)
    head = b"POST /v3/lock/lock HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(body)
    with socket.create_connection(("127.0.0.1", rpc_client.server.client_port)) as waiting:
        waiting.sendall(head + body)
        rpc_client.until_there(b"gone/def")
    rpc_client.until_gone(b"gone/def")


def test_lock_request_can_have_a_deadline(rpc_client: RpcClient, client: GatewayClient) -> None:
    rpc_client.grant(0x1, 0x2)
    client.ask("/v3/lock/lock", {"name": b64(b"late"), "lease": 1})
    late = client.ask(
        "/v3/lock/lock", {"name": b64(b"late"), "lease": 2}, headers={"Grpc-Timeout": "500m"}
    )
    assert late.status == 504
    assert late.json == {"code": 4, "message": "context deadline exceeded"}
    rpc_client.until_gone(b"late/2")


def test_several_gateway_requests_can_share_one_connection(rpc_client: RpcClient) -> None:
    """The response begins before the chunked request body ends."""
    with socket.create_connection(("127.0.0.1", rpc_client.server.client_port)) as connection:
        connection.settimeout(SECONDS_MAX)
        received = connection.makefile("rb")

        def send(text: bytes) -> None:
            connection.sendall(b"%x\r\n%b\r\n" % (len(text), text))

        def line() -> bytes:
            while True:
                text = received.readline()
                if text.startswith(b'{"result"'):
                    return text

        connection.sendall(
            b"POST /v3/lease/keepalive HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
        )
        send(b'{"ID":')
        send(b'"5"}')
        assert b'"ID":"5"' in line()
        send(b'{"ID":"6"}\n{"ID":"7"}')
        assert b'"ID":"6"' in line()
        assert b'"ID":"7"' in line()
        send(b"")
        assert received.readline() == b"\r\n"  # behind the last line's chunk
        assert received.readline() == b"0\r\n"


def test_long_watch_history_reaches_a_slow_gateway_client(
    rpc_client: RpcClient, client: GatewayClient
) -> None:
    start = rpc_client.revision() + 1
    value = b"x" * 200_000
    for number in range(12):
        rpc_client.kv.Put(rpc_pb2.PutRequest(key=b"big", value=b"%d-" % number + value))
    create = {"create_request": {"key": b64(b"big"), "start_revision": str(start)}}
    versions: list[int] = []
    with client.stream("/v3/watch", create) as lines:
        while len(versions) < 12:
            result = next(lines)["result"]
            versions += [int(event["kv"]["version"]) for event in result.get("events", ())]
    assert versions == list(range(1, 13))


def test_gateway_streams_a_database_snapshot(client: GatewayClient) -> None:
    with client.stream("/v3/maintenance/snapshot", {}) as lines:
        results = [line["result"] for line in lines]
    assert results[-1]["blob"]
    assert len(results) > 1


def test_gateway_rejects_a_message_above_the_size_limit(client: GatewayClient) -> None:
    """The gateway has the size limit of the gRPC method (spec/wire-api.md §3.2)."""
    oversized = client.ask("/v3/kv/put", {"key": KEY, "value": b64(b"x" * 2_097_152)})
    assert (oversized.status, oversized.json["code"]) == (429, 8)
    assert "received message larger than max" in oversized.json["message"]
    request = client.ask("/v3/kv/put", {"key": KEY, "value": b64(b"x" * 1_600_000)})
    assert (request.status, request.json["message"]) == (400, "etcdserver: request is too large")


FLAGS = ("--bcrypt-cost=4", "--cors=https://good.example", "--host-whitelist=127.0.0.1")


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayClient]:
    """A member with auth enabled (root's password is "pw") and restricted hosts and origins."""
    directory = tmp_path_factory.mktemp("guarded") / "data"
    with running(keydeck_server(directory, flags=FLAGS)) as server:
        client = GatewayClient(server.client_port)
        client.ask("/v3/kv/put", {"key": KEY})
        for path, body in (
            ("user/add", {"name": "root", "password": "pw"}),
            ("role/add", {"name": "root"}),
            ("user/grant", {"user": "root", "role": "root"}),
            ("enable", {}),
        ):
            assert client.ask("/v3/auth/" + path, body).status == 200, path
        yield client


def token(client: GatewayClient) -> str:
    login = client.ask("/v3/auth/authenticate", {"name": "root", "password": "pw"})
    return str(login.json["token"])


def test_gateway_requires_a_valid_token(guarded: GatewayClient) -> None:
    """See spec/wire-api.md §3.1, §4.4, §4.5."""
    anonymous = guarded.ask("/v3/kv/range", {"key": KEY})
    assert (anonymous.status, anonymous.json["message"]) == (400, "etcdserver: user name is empty")
    wrong = guarded.ask("/v3/kv/range", {"key": KEY}, headers={"Authorization": "wrong"})
    assert (wrong.status, wrong.json["code"]) == (401, 16)
    assert wrong.headers["www-authenticate"] == "etcdserver: invalid auth token"
    known = token(guarded)
    for name, value in (
        ("Authorization", known),
        ("Authorization", f"Bearer {known}"),
        ("Grpc-Metadata-Token", known),
    ):
        answer = guarded.ask("/v3/kv/range", {"key": KEY}, headers={name: value})
        assert answer.status == 200, name
        assert answer.json["count"] == "1"


def test_cors_and_host_whitelist_apply_to_the_gateway(guarded: GatewayClient) -> None:
    """See spec/wire-api.md §3.4, §4.7, and test_gateway_access_control.py for details."""
    page = {"Content-Type": "application/json", "Origin": "https://evil.example"}
    assert guarded.ask("/v3/auth/status", headers=page).status == 403
    good = page | {"Origin": "https://good.example"}
    assert guarded.ask("/v3/auth/status", headers=good).status == 200
    assert guarded.ask("/version", method="GET", headers={"Host": "evil.example"}).status == 421


def test_gateway_lock_request_uses_the_permissions_of_its_caller(guarded: GatewayClient) -> None:
    """See spec/concurrency.md L7."""
    anonymous = guarded.ask("/v3/lock/lock", {"name": KEY})
    assert (anonymous.status, anonymous.json["code"]) == (500, 2)
    assert anonymous.json["message"] == "etcdserver: user name is empty"
    headers = {"Authorization": token(guarded)}
    assert guarded.ask("/v3/lock/lock", {"name": KEY}, headers=headers).status == 200
    assert guarded.ask("/v3/election/leader", {"name": KEY}, headers=headers).status == 200


def test_gateway_watch_without_credentials_is_cancelled(guarded: GatewayClient) -> None:
    """The error is in the watch response, not in the status (spec/wire-api.md §5.4)."""
    with guarded.stream("/v3/watch", {"create_request": {"key": KEY}}) as lines:
        result = next(lines)["result"]
    assert result["canceled"] is True
    assert result["watch_id"] == "-1"
