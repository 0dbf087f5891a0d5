"""Requests and connections leave nothing for the garbage collector, which may not run for hours."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
from collections import Counter
from collections.abc import Callable, Iterator

import grpc
import pytest
import requests
from websockets.sync.client import connect

from kvserver.client import CallFailed
from kvserver.proto import election_pb2, lock_pb2
from kvserver.proto import rpc_pb2 as rpc
from tests.support import grpc_stubs as services
from tests.support.members.clusters import CALM, SECONDS_MAX, Cluster, cluster_of
from tests.support.members.garbage_member import MARK
from tests.support.members.servers import ServerProcess, wait_until

REPEATS, ATTEMPTS = 8, 4
REQUIRE_LEADER = (("hasleader", "true"),)
WATCH = {"create_request": {"key": "aw=="}}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    command = (sys.executable, "-m", "tests.support.members.garbage_member")
    with cluster_of(tmp_path_factory.mktemp("cycles"), *[command] * 3, flags=CALM) as running:
        yield running


def garbage_of(member: ServerProcess) -> dict[str, int]:
    """Return the objects that have become unreachable since the last call, by name."""
    member.http_get("/health")  # the member has then seen that earlier connections are closed
    before = member.log_path.read_text().count(MARK)
    os.kill(member.pid, signal.SIGWINCH)
    wait_until(lambda: member.log_path.read_text().count(MARK) > before, SECONDS_MAX, "the report")
    return json.JSONDecoder().raw_decode(member.log_path.read_text().rpartition(MARK)[2])[0]


def read_and_write(member: ServerProcess) -> None:
    with member.client() as client:
        client.compact(client.put("k", bytes(100_000)).header.revision, physical=True)
        list(client.iterate(""))
        client.hash_kv()
        with client.lease() as lease:
            client.renew_lease(lease.id)


def fail_to_write(member: ServerProcess) -> None:
    with member.client() as client, pytest.raises(CallFailed, match="lease not found"):
        client.put("k", bytes(100_000), lease=1)


def fail_to_read(member: ServerProcess) -> None:
    with member.client() as client, pytest.raises(CallFailed, match="future revision"):
        client.range("k", revision=2**40)


def leave_streams(member: ServerProcess) -> None:
    watch = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k"))
    with member.channel() as channel:
        next(services.WatchStub(channel).Watch(iter([watch]), metadata=REQUIRE_LEADER))
        next(services.MaintenanceStub(channel).Snapshot(rpc.SnapshotRequest()))


def wait_for_lock(member: ServerProcess) -> None:
    with member.channel() as channel, member.client() as client, client.lock("lock"):
        request = lock_pb2.LockRequest(name=b"lock", lease=client.grant_lease(60).ID)
        with pytest.raises(grpc.RpcError):
            services.LockStub(channel).Lock(request, timeout=0.1)
        # The cancelled call may still win, and would hold the lock until its lease expires.
        client.revoke_lease(request.lease)


def fail_to_lock(member: ServerProcess) -> None:
    with member.channel() as channel, pytest.raises(grpc.RpcError, match="lease not found"):
        services.LockStub(channel).Lock(lock_pb2.LockRequest(name=b"lock", lease=1))


def observe_election(member: ServerProcess) -> None:
    request = election_pb2.LeaderRequest(name=b"election")
    with member.channel() as channel, member.client() as client, client.election("election", "v"):
        next(services.ElectionStub(channel).Observe(request, metadata=REQUIRE_LEADER))


def use_gateway(member: ServerProcess) -> None:
    def post(path: str, **options: object) -> requests.Response:
        return requests.post(f"{member.client_url}/v3/{path}", timeout=SECONDS_MAX, **options)

    assert post("kv/put", json={"key": "aw=="}).ok
    assert post("kv/put", json={"key": "aw==", "lease": 1}).status_code == 404
    assert post("kv/range", json={}).status_code == post("kv/put", data="{").status_code == 400
    with post("watch", json=WATCH, stream=True) as response:
        assert b"created" in next(response.iter_lines())
    assert post("watch", data="{").status_code == 400
    assert b"deadline" in post("watch", json=WATCH, headers={"Grpc-Timeout": "50m"}).content


def exchange(member: ServerProcess, request: bytes, awaited: bytes) -> bool:
    """Send bytes, and disconnect after the `awaited` ones. Return whether they arrived."""
    with socket.create_connection((member.host, member.client_port), SECONDS_MAX) as connection:
        connection.sendall(request)
        received = b""
        while awaited not in received and (more := connection.recv(65536)):
            received += more
        return awaited in received


def use_websocket(member: ServerProcess) -> None:
    with connect(f"ws://{member.endpoint}/v3/watch", proxy=None) as websocket:
        websocket.send(json.dumps(WATCH))
        assert "created" in websocket.recv(SECONDS_MAX)


def misuse_websocket(member: ServerProcess) -> None:
    head = b"GET /v3/watch HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n"
    head += b"Upgrade: websocket\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
    assert exchange(member, head + b"\r\n", b"400")
    assert exchange(member, head + b"Sec-WebSocket-Version: 13\r\n\r\n\x81\x01a", b"masking")


def monitor(member: ServerProcess) -> None:
    for path in ("/metrics", "/health", "/readyz", "/version", "/missing"):
        member.http_get(path)


def send_junk(member: ServerProcess) -> None:
    for junk in (b"", b"\x16\x03\x01junk\r\n\r\n", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(9)):
        with socket.create_connection((member.host, member.client_port)) as connection:
            connection.sendall(junk)


@pytest.mark.parametrize(
    "action",
    [
        *(read_and_write, fail_to_write, fail_to_read, leave_streams, wait_for_lock),
        *(fail_to_lock, observe_election, use_gateway),
        *(use_websocket, misuse_websocket, monitor, send_junk),
    ],
)
def test_client_leaves_no_garbage(
    cluster: Cluster, action: Callable[[ServerProcess], None]
) -> None:
    leader, [follower, _] = cluster.roles()
    members = leader.process, follower.process
    for _ in range(ATTEMPTS):  # starting up and importing modules leave garbage, but only once
        for member in members * REPEATS:
            action(member)
        garbage = Counter(garbage_of(members[0])) + Counter(garbage_of(members[1]))
        if garbage.total() < REPEATS:
            return
    pytest.fail(f"the leader and a follower have left {garbage}")
