"""Responses of the peer port to constructed requests (spec/peer.md §2, cases 1, 16, 17 and 20)."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvserver.proto import rpc_pb2
from kvserver.raft.codec import encode_message
from kvserver.raft.types import ConfState, Message, MessageType, Snapshot
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.frames import LENGTH
from kvserver.rafthttp.http_client import HttpConnection, request_head
from kvserver.version import SERVER_VERSION
from tests.rafthttp.peer_port import UNKNOWN_ID, Port
from tests.support.members.in_process import running

pytestmark = pytest.mark.integration


@pytest.fixture
async def port(tmp_path: Path) -> AsyncIterator[Port]:
    async with running(tmp_path) as member:
        yield Port(member)


STREAM = f"/raft/stream/message/{UNKNOWN_ID:x}"


async def test_invalid_stream_requests_get_the_same_errors_as_in_etcd(port: Port) -> None:
    assert await port.status_and_text("POST", STREAM) == (405, "Method Not Allowed\n")
    old = {"X_Server_Version": "2.3.0"}
    assert await port.status_and_text("GET", STREAM, **old) == (412, "incompatible version\n")
    new = {"X_Min_Cluster_Version": "9.0.0"}
    assert await port.status_and_text("GET", STREAM, **new) == (412, "incompatible version\n")
    none: dict[str, str | None] = {"X_Server_Version": None}
    assert await port.status_and_text("GET", STREAM, **none) == (412, "incompatible version\n")
    other = {"X_Etcd_Cluster_ID": "abc"}
    assert await port.status_and_text("GET", STREAM, **other) == (412, "cluster ID mismatch\n")
    padded = {"X_Etcd_Cluster_ID": f"0{port.cluster_id:x}"}
    assert await port.status_and_text("GET", STREAM, **padded) == (412, "cluster ID mismatch\n")
    assert await port.status_and_text("GET", "/raft/stream/msgappv2/1") == (404, "invalid path\n")
    assert await port.status_and_text("GET", "/raft/stream/message/xyz") == (404, "invalid from\n")
    assert await port.status_and_text("GET", STREAM) == (404, "error sender not found\n")
    assert await port.status_and_text("GET", "/raft/unknown") == (404, "404 page not found\n")
    assert await port.status_and_text("GET", "/health") == (404, "404 page not found\n")


async def test_raft_messages_sent_by_http_post_are_validated_and_delivered(port: Port) -> None:
    """Messages can be sent with POST (spec/peer.md case 16)."""
    assert (await port.status_and_text("GET", "/raft"))[0] == 405
    assert await port.status_and_text("POST", "/raft", b"\xff\xff") == (
        400,
        "error unmarshalling raft message\n",
    )
    assert await port.status_and_text("POST", "/raft", b"") == (204, "")
    wrong = encode_message(Message(MessageType.HEARTBEAT, to=7, from_=UNKNOWN_ID, term=1))
    assert (await port.status_and_text("POST", "/raft", wrong))[0] == 500
    other = {"X_Etcd_Cluster_ID": "abc"}
    assert await port.status_and_text("POST", "/raft", b"", **other) == (
        412,
        "cluster ID mismatch\n",
    )
    put = await port.member.kv.Put(rpc_pb2.PutRequest(key=b"k", value=b"v"))
    assert put.header.revision == 2, "none of it has disturbed the member"


async def test_invalid_snapshots_are_rejected(port: Port, tmp_path: Path) -> None:
    """Invalid snapshots are rejected (spec/peer.md case 17)."""
    path = "/raft/snapshot"
    status, text = await port.status_and_text("POST", path, b"\0\0")
    assert (status, text.partition(" (")[0]) == (400, "failed to decode raft message")
    status, _ = await port.status_and_text("POST", path, LENGTH.pack(1 << 40) + b"x")
    assert status == 400
    body = encode_message(
        Message(MessageType.HEARTBEAT, to=port.member_id, from_=UNKNOWN_ID, term=1)
    )
    assert await port.status_and_text("POST", path, LENGTH.pack(len(body)) + body) == (
        400,
        "wrong raft message type\n",
    )
    names = [file.name for file in (tmp_path / "member" / "snap").iterdir()]
    assert not [name for name in names if "snap.db" in name or name.startswith("tmp")]


async def test_snapshots_with_impossible_configurations_are_rejected(port: Port) -> None:
    for state in (
        ConfState(),
        ConfState(learners=(1,)),
        ConfState(voters=(1,), learners=(1,)),
        ConfState(voters=(1,), voters_outgoing=(2,), learners_next=(3,)),
        ConfState(voters=(1,), auto_leave=True),
    ):
        message = Message(MessageType.SNAPSHOT, port.member_id, UNKNOWN_ID, term=1)
        body = encode_message(message._replace(snapshot=Snapshot(100, 1, state)))
        status, text = await port.status_and_text(
            "POST", "/raft/snapshot", LENGTH.pack(len(body)) + body
        )
        assert status == 400 and "configuration" in text, state
        assert (await port.status_and_text("POST", "/raft", body))[0] == 400, state


async def test_peer_port_serves_the_version_and_the_member_list(port: Port) -> None:
    status, text = await port.status_and_text("GET", "/raft/probing")
    assert (status, json.loads(text)["OK"]) == (200, True)
    response = await port.request("GET", "/members")
    (shown,) = json.loads(response.body)
    assert (shown["id"], shown["name"]) == (port.member_id, "default")
    assert response.headers["x-etcd-cluster-id"] == f"{port.cluster_id:x}"
    assert await port.status_and_text("GET", "/downgrade/enabled") == (200, "false")
    hashed = await port.status_and_text("GET", "/members/hashkv", b'{"revision":0}')
    assert json.loads(hashed[1])["compact_revision"] == -1
    text = "mvcc: required revision is a future revision\n"
    assert await port.status_and_text("GET", "/members/hashkv", b'{"revision":99}') == (400, text)
    bad = (400, "error unmarshalling request\n")
    assert await port.status_and_text("GET", "/members/hashkv", b'{"revision":"0"}') == bad
    assert await port.status_and_text("GET", "/members/hashkv", b"") == bad
    other = {"X_Etcd_Cluster_ID": "abc"}
    found = await port.status_and_text("GET", "/members/hashkv", b'{"revision":0}', **other)
    assert found == (412, "cluster ID mismatch\n")


async def test_peer_port_serves_lease_and_promotion_requests(port: Port) -> None:
    """Leases are renewed and learners promoted for other members (spec/peer.md cases 18 and 19)."""
    await port.member.lease.LeaseGrant(rpc_pb2.LeaseGrantRequest(ID=1234, TTL=60))
    response = await port.request("POST", "/leases", bytes.fromhex("08d209"))
    assert (response.status, response.body.hex()) == (200, "10d209183c")
    response = await port.request("POST", "/leases/internal", bytes.fromhex("0a0308d209"))
    # 59 s are left, or less on a busy machine.
    ttl = re.fullmatch("0a090a0010d20918(..)203c", response.body.hex())
    assert response.status == 200 and ttl is not None
    assert 0 < int(ttl[1], 16) <= 59
    assert await port.status_and_text("POST", "/leases", b"\x08\x05") == (404, "lease not found\n")
    assert await port.status_and_text("POST", "/leases/internal", b"") == (
        400,
        "error unmarshalling request\n",
    )
    assert (await port.status_and_text("GET", "/leases"))[0] == 405
    promote = "/members/promote/"
    assert await port.status_and_text("POST", promote + "abc") == (
        404,
        "member abc not found in cluster\n",
    )
    assert await port.status_and_text("POST", promote + "12") == (404, "membership: ID not found\n")
    status, text = await port.status_and_text("POST", f"{promote}{port.member_id}")
    assert (status, text) == (412, "etcdserver: can only promote a learner member\n")


async def test_newly_added_member_can_open_raft_streams(port: Port) -> None:
    """The response headers come immediately and include the version, which etcd requires.
    Heartbeats follow."""
    added = await port.member.cluster.MemberAdd(
        rpc_pb2.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)
    )
    number = added.member.ID
    identity = Identity(number, port.cluster_id, ("http://127.0.0.1:1",))
    to_other = dict(identity.request_headers(7))
    refused = await port.client.request(
        port.url, "GET", f"/raft/stream/msgapp/{number:x}", to_other
    )
    assert (refused.status, refused.body) == (412, b"to field mismatch\n")
    heads: asyncio.Queue[dict[str, str]] = asyncio.Queue()
    pieces: asyncio.Queue[bytes] = asyncio.Queue()

    def on_head(status: int, headers: object) -> object:
        heads.put_nowait({"status": str(status), **headers})  # type: ignore[dict-item]
        return pieces.put_nowait

    async def dial() -> HttpConnection:
        connection = await port.client.open(port.url, on_head)  # type: ignore[arg-type]
        head = request_head(
            port.url,
            "GET",
            f"/raft/stream/msgapp/{number:x}",
            identity.request_headers(port.member_id),
        )
        assert connection.transport is not None
        connection.transport.write(head)
        return connection

    async with asyncio.timeout(60):
        first = await dial()
        head = await heads.get()
        assert (head["status"], head["x-server-version"]) == ("200", SERVER_VERSION)
        assert head["transfer-encoding"] == "chunked"
        assert "content-type" not in head
        assert (await pieces.get())[0] == 0, "a link heartbeat"
        second = await dial()
        await heads.get()
        assert (await first.response).status == 200, "case 8: the newer stream has replaced it"
        await port.member.cluster.MemberRemove(rpc_pb2.MemberRemoveRequest(ID=number))
        await second.response
        gone = await port.client.request(
            port.url,
            "GET",
            STREAM.replace(f"{UNKNOWN_ID:x}", f"{number:x}"),
            second_headers(identity, port),
        )
        assert (gone.status, gone.body) == (410, b"removed member\n"), "case 14"
        assert "x-server-version" in gone.headers, "without it, etcd ignores the status"
        message = Message(MessageType.HEARTBEAT, to=port.member_id, from_=number, term=9)
        response = await port.client.request(
            port.url, "POST", "/raft", identity.request_headers(), encode_message(message)
        )
        assert response.status == 403, "case 16"
        for connection in (first, second):
            connection.close()


def second_headers(identity: Identity, port: Port) -> dict[str, str]:
    return identity.request_headers(port.member_id)


async def test_web_page_is_rejected(port: Port) -> None:
    for path in ("/members/promote/1", "/raft"):
        status, _ = await port.status_and_text("POST", path, b"", Origin="https://evil.example")
        assert status == 403
