"""Ordinary calls finish while other calls are frozen, on their connection and on other ones.

The member has the budget of a container with 512 MiB, and never closes a stalled connection. So a
bystander that waits for a frozen call waits for ever."""

from __future__ import annotations

import asyncio
import gzip
import json
import math
import random
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.json_format import MessageToJson
from google.protobuf.message import Message
from websockets.asyncio.client import connect

from kvserver.admin.health.doctor_checks import examine
from kvserver.client import Client
from kvserver.proto import election_pb2, lock_pb2
from kvserver.proto import rpc_pb2 as rpc
from kvserver.transport.http2 import frames
from kvserver.transport.memory_budget import WAITING
from kvserver.transport.memory_share import SMALL_BYTES
from tests.storage.mvcc.fakes import Put, Range, txn
from tests.support.members.in_process import Member, running
from tests.transport.raw import RawClient, block, replaced, slow_socket
from tests.transport.running import WAIT_SECONDS, message

pytestmark = pytest.mark.integration

VALUE = random.Random(0).randbytes(1_000_000)
LARGE: dict[str, Any] = {"key": b"large/", "range_end": b"large0"}
LARGE_KEYS = 26
OWN: dict[str, Any] = {"key": b"own/", "range_end": b"own0"}
OWN_KEY = b"own/1"
GRPC_PATHS = {
    "/v3/kv/range": "/etcdserverpb.KV/Range",
    "/v3/kv/put": "/etcdserverpb.KV/Put",
    "/v3/kv/txn": "/etcdserverpb.KV/Txn",
    "/v3/watch": "/etcdserverpb.Watch/Watch",
    "/v3/lease/keepalive": "/etcdserverpb.Lease/LeaseKeepAlive",
    "/v3/lock/lock": "/v3lockpb.Lock/Lock",
    "/v3/election/observe": "/v3electionpb.Election/Observe",
    "/v3/maintenance/status": "/etcdserverpb.Maintenance/Status",
    "/v3/maintenance/hash": "/etcdserverpb.Maintenance/Hash",
    "/v3/maintenance/defragment": "/etcdserverpb.Maintenance/Defragment",
    "/v3/maintenance/snapshot": "/etcdserverpb.Maintenance/Snapshot",
}
RANGE_STREAM = "/etcdserverpb.KV/RangeStream"


@dataclass(frozen=True)
class Call:
    path: str
    """The path of the JSON gateway, or that of gRPC if the call is made only with gRPC."""
    request: Message
    stream_bytes: int = 0
    """For a stream that doesn't end, how much of it a bystander reads."""

    def encoded(self, encoding: str) -> bytes:
        if encoding == "json":
            return MessageToJson(self.request, preserving_proto_field_name=True).encode()
        body = self.request.SerializeToString()
        if encoding == "gzip":
            return message(gzip.compress(body, 0), compressed=True)
        return message(body)


class Connection:
    """An HTTP/2 connection on which some calls are frozen while others go on."""

    def __init__(self, client: RawClient) -> None:
        self.client = client
        self._stream_ids = count(1, 2)

    def begin(self, call: Call, encoding: str) -> tuple[int, bytes]:
        """Send the first frame of a request. Return its stream's ID and the rest of its body."""
        body = call.encoded(encoding)
        if encoding == "json":
            fields = [*replaced(path=call.path)[:4], ("content-length", str(len(body)))]
        else:
            path = GRPC_PATHS.get(call.path, call.path)
            fields = [*replaced(path=path), ("grpc-encoding", "gzip")]
        stream_id = next(self._stream_ids)
        headers = frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, block(*fields))
        self.client.send(headers)
        return stream_id, self._send(stream_id, body, SMALL_BYTES + 1)

    def _send(self, stream_id: int, body: bytes, size: int) -> bytes:
        """Send up to `size` bytes of `body`, and return the rest."""
        size = min(size, len(body))
        for start in range(0, size, frames.FRAME_BYTES_DEFAULT):
            end = min(start + frames.FRAME_BYTES_DEFAULT, size)
            flags = frames.END_STREAM if end == len(body) else 0
            self.client.send(frames.frame(frames.DATA, flags, stream_id, body[start:end]))
        return body[size:]

    async def finish(self, call: Call, encoding: str) -> None:
        client = self.client
        client.frames.clear()
        stream_id, rest = self.begin(call, encoding)
        client.send(frames.window_update(stream_id, call.stream_bytes or 2**30))
        if rest:
            await client.first(frames.WINDOW_UPDATE, stream_id)
            self._send(stream_id, rest, len(rest))
        if call.stream_bytes:
            await client.until(lambda _: len(self._received(stream_id)) >= call.stream_bytes)
            client.send(frames.rst_stream(stream_id, 8))
        elif encoding == "json":
            await client.first(frames.DATA, stream_id, frames.END_STREAM)
            assert b'"code"' not in self._received(stream_id)
        else:
            assert (await client.answered(stream_id))["grpc-status"] == "0"

    def _received(self, stream_id: int) -> bytes:
        own = [frame for frame in self.client.frames if frame.stream_id == stream_id]
        return b"".join(frame.payload for frame in own if frame.kind == frames.DATA)


class Scene:
    """A member and the connections to it."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.budget = member.server._services.clients.context.memory
        limits = replace(self.budget._limits, stall_seconds=math.inf, shortage_seconds=0)
        self.budget._limits = limits
        self.writers: list[asyncio.StreamWriter] = []
        self._port = int(member.addresses[0].rpartition(":")[2])
        self._tls_port = int(member.addresses[1].rpartition(":")[2])
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname = False
        self._tls.verify_mode = ssl.CERT_NONE
        self._tls.set_alpn_protocols(["h2"])

    async def connect(self) -> Connection:
        """Connect with TLS, without which HTTP/2 serves no JSON."""
        client = await RawClient.connect(self._tls_port, ssl=self._tls)
        client.send(frames.window_update(0, 2**30))
        self.writers.append(client.writer)
        return Connection(client)

    async def freeze(self, call: Call, encoding: str) -> None:
        """Begin a call on a new connection. JSON uses HTTP/1.1."""
        if encoding != "json":
            (await self.connect()).begin(call, encoding)
            return
        body = call.encoded(encoding)
        _, writer = await asyncio.open_connection(sock=await slow_socket(self._port))
        self.writers.append(writer)
        head = f"POST {call.path} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
        writer.write(head.encode() + body[:SMALL_BYTES])

    async def settle(self) -> None:
        """Wait until the frozen calls have taken the memory that they can get."""
        readings: list[list[tuple[int, int]]] = []
        while len(readings) < 20 or readings[-1] != readings[-20]:
            await self.member.maintenance.Status(rpc.StatusRequest())
            self.budget.refresh()
            readings.append([(one.used_bytes, one.waits_total) for one in self.budget.shares])

    async def finish_with_http1(self, call: Call) -> None:
        """Make a unary call, or read a stream from a WebSocket."""
        body = call.encoded("json")
        if call.stream_bytes:
            url = f"ws://{self.member.address}{call.path}"
            async with connect(url, proxy=None, max_size=None, close_timeout=0) as socket:
                await socket.send(json.dumps(json.loads(body)))
                while len(await socket.recv()) < call.stream_bytes:
                    pass
            return
        status, _ = await self.member.get(call.path, "POST", body=body)
        assert status == 200


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    urls = ("http://127.0.0.1:0", "https://localhost:0")
    async with running(
        tmp_path, listen_client_urls=urls, auto_tls=True, memory_budget_bytes=128 * 1024 * 1024
    ) as member:
        for number in range(LARGE_KEYS):
            await member.kv.Put(Put(key=b"large/%d" % number, value=VALUE))
        await member.lease.LeaseGrant(rpc.LeaseGrantRequest(ID=1, TTL=600))
        scene = Scene(member)
        yield scene
        for writer in scene.writers:
            writer.transport.abort()


@dataclass(frozen=True)
class SlowParty:
    """A call that is frozen once on each of `connections`, and `repeats` times on one more."""

    call: Call
    connections: int
    repeats: int
    encoding: str = "grpc"
    value_bytes: int = len(VALUE)
    """The bystanders' values. Once ordinary calls have filled a share, only smaller ones pass."""
    then: Callable[[Member], Awaitable[object]] | None = None


def watch(stream_bytes: int = 0, **fields: Any) -> Call:
    return Call("/v3/watch", rpc.WatchRequest(create_request=fields), stream_bytes)


LIST = Call("/v3/kv/range", Range(**LARGE))
GET = Call("/v3/kv/range", Range(key=b"large/0"))
PUT = Call("/v3/kv/put", Put(key=b"frozen", value=VALUE))
SNAPSHOT = Call("/v3/maintenance/snapshot", rpc.SnapshotRequest(), stream_bytes=30_000)
SLOW_PARTIES = {
    "lists": SlowParty(LIST, 6, 3),
    "uploads": SlowParty(PUT, 30, 4),
    "shorter lists": SlowParty(Call("/v3/kv/range", Range(**LARGE, limit=4)), 30, 10),
    "lists with JSON": SlowParty(LIST, 4, 2, "json"),
    "lists in transactions": SlowParty(Call("/v3/kv/txn", txn(Put(key=b"a"), LIST.request)), 6, 3),
    "gets": SlowParty(GET, 35, 5),
    "gets that fill the share": SlowParty(GET, 100, 1, value_bytes=100_000),
    "gets on one connection": SlowParty(GET, 0, 100, value_bytes=50_000),
    "compressed uploads": SlowParty(PUT, 30, 4, "gzip"),
    "uploads with JSON": SlowParty(PUT, 20, 4, "json"),
    "uploads that fill the share": SlowParty(PUT, 100, 1, value_bytes=100_000),
    "uploads on one connection": SlowParty(PUT, 0, 100, value_bytes=100_000),
    "watches that catch up": SlowParty(watch(**LARGE, start_revision=1), 20, 5),
    "watches with JSON": SlowParty(watch(**LARGE, start_revision=1), 20, 3, "json"),
    "watches of a large revision": SlowParty(
        watch(**LARGE, prev_kv=True),
        connections=6,
        repeats=3,
        then=lambda member: member.kv.DeleteRange(rpc.DeleteRangeRequest(**LARGE)),
    ),
    "streamed lists": SlowParty(Call(RANGE_STREAM, LIST.request), 20, 5),
    "observers": SlowParty(
        Call("/v3/election/observe", election_pb2.LeaderRequest(name=b"large")), 20, 5
    ),
    "lock waiters": SlowParty(Call("/v3/lock/lock", lock_pb2.LockRequest(name=b"held")), 20, 200),
    "snapshots": SlowParty(SNAPSHOT, 4, 1),
}


def ordinary_calls(value: bytes, revision: int) -> dict[str, Call]:
    """Return the bystanders. `OWN_KEY` has got `value` at `revision`."""
    leader = election_pb2.LeaderRequest(name=b"own")
    return {
        "get": Call("/v3/kv/range", Range(key=OWN_KEY)),
        "page": Call("/v3/kv/range", Range(**OWN)),
        "streamed page": Call(RANGE_STREAM, Range(**OWN)),
        "put": Call("/v3/kv/put", Put(key=b"other", value=value, prev_kv=True)),
        "transaction": Call("/v3/kv/txn", txn(Put(key=b"other", value=value), Range(**OWN))),
        "watch": watch(len(value), key=OWN_KEY, start_revision=revision),
        "observer": Call("/v3/election/observe", leader, len(value)),
        "lock": Call("/v3/lock/lock", lock_pb2.LockRequest(name=b"free", lease=1)),
        "renewal": Call("/v3/lease/keepalive", rpc.LeaseKeepAliveRequest(ID=1)),
        "status": Call("/v3/maintenance/status", rpc.StatusRequest()),
    }


MAINTENANCE = [
    Call("/v3/maintenance/hash", rpc.HashRequest()),
    Call("/v3/maintenance/defragment", rpc.DefragmentRequest()),
    SNAPSHOT,
]


@pytest.mark.parametrize("name", SLOW_PARTIES)
async def test_bystanders_finish_while_other_calls_are_frozen(scene: Scene, name: str) -> None:
    party = SLOW_PARTIES[name]
    value = VALUE[: party.value_bytes]
    revision = (await scene.member.kv.Put(Put(key=OWN_KEY, value=value))).header.revision
    shared = await scene.connect()
    for _ in range(party.repeats):
        shared.begin(party.call, party.encoding)
    for _ in range(party.connections):
        await scene.freeze(party.call, party.encoding)
    await scene.settle()
    if party.then is not None:
        await party.then(scene.member)
        await scene.settle()

    for call in MAINTENANCE:
        await shared.finish(call, "grpc")
    separate = await scene.connect()
    for bystander, call in ordinary_calls(value, revision).items():
        print(bystander)  # shown if it times out
        async with asyncio.timeout(WAIT_SECONDS):
            await shared.finish(call, "grpc")
            await separate.finish(call, "gzip")
            if call.path in GRPC_PATHS:
                await shared.finish(call, "json")
                await scene.finish_with_http1(call)
    if party.call.path != "/v3/kv/txn":  # its response must have the revision of its writes
        revision = (await scene.member.kv.Put(Put(key=b"last"))).header.revision
        compaction = rpc.CompactionRequest(revision=revision, physical=True)
        await scene.member.kv.Compact(compaction, timeout=WAIT_SECONDS)
    assert not any(scene.budget.closed_total.values())


async def test_log_and_doctor_name_the_client_that_calls_wait_for(scene: Scene) -> None:
    holder = await scene.connect()
    for _ in range(3):
        holder.begin(LIST, "grpc")
    await holder.client.first(frames.DATA)
    await scene.settle()
    address = "{}:{}".format(*holder.client.writer.get_extra_info("sockname"))
    with Client(scene.member.address) as client:
        health = await asyncio.to_thread(examine, client, WAIT_SECONDS)
    [finding] = [one for one in health.problems if one.id == "memory-short"]
    assert address in finding.summary
    assert {line["largest-client"] for line in scene.member.log.find(WAITING)} == {address}
