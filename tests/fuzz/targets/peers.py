"""Fuzzes the peer protocol of one member out of three: Raft messages in requests and streams,
snapshots, the HTTP API of the peer port, and the responses of other members."""

from __future__ import annotations

import asyncio
from pathlib import Path

import google_crc32c

from kvserver.proto import lease_pb2, raft_pb2, rpc_pb2
from kvserver.raft.codec import decode_message, encode_message
from kvserver.raft.types import ConfState, Entry, EntryType, Message, MessageType, Snapshot
from kvserver.rafthttp import row_frames
from kvserver.rafthttp.frames import LENGTH, AppendWriter, EntryCache
from kvserver.rafthttp.transfer import ROWS_PATH
from tests.fuzz import api, files
from tests.fuzz.choices import Choices, field
from tests.fuzz.loop import Wire, until, virtual_loop
from tests.fuzz.member import THREE_MEMBERS, Member, http_request, running, stopped_by

REASONS_TO_STOP = (
    "asked to commit|conflicts with the log|logs have diverged|the received database"
    "|takes the revision back|log entry|legacy request|not a raftpb.ConfChange"
)
"""Errors with which a member may stop, because members trust each other: the leader contradicts
committed entries, sends a snapshot without a database, or commits an undecodable entry."""
FREQUENT = (MessageType.APPEND, MessageType.APPEND_RESPONSE, MessageType.HEARTBEAT)
PUT = field(4, field(1, b"a")) + field(100, field(1, 1))
PATHS = (
    *("/members", "/version", "/raft/probing", "/downgrade/enabled", "/members/hashkv", "/leases"),
    *("/leases/internal", "/members/promote/{}", "/raft/stream/message/{}", "/raft/stream/{}/1"),
    *("/raft/stream/msgapp/{}", "/raft", "/raft/snapshot", "/{}"),
)
HASH = {"header": {"revision": 1}, "hash": 1, "compact_revision": -1, "revision": 1}
JSON_ANSWERS = {
    b"/version": {"etcdserver": "3.7.0", "etcdcluster": "3.7.0"},
    b"/raft/probing": {"OK": True, "Now": "2024-01-01T00:00:00Z"},
    b"/members/hashkv": HASH,
}
RESPONSES = {
    kind: MessageType[f"{kind.name}_RESPONSE"]
    for kind in (MessageType.PRE_VOTE, MessageType.VOTE, MessageType.APPEND, MessageType.HEARTBEAT)
}
FORWARDED = ("Lease/LeaseKeepAlive", "Lease/LeaseTimeToLive", "Cluster/MemberPromote")


class Peers:
    """Simulates the other two members of the cluster."""

    def __init__(self, choose: Choices, member: Member) -> None:
        self.choose, self.member, self.node = choose, member, member.node
        self.ids = [voter for voter in self.node.conf_state.voters if voter != self.node.id]
        self.streams: dict[bytes, tuple[Wire, AppendWriter]] = {}
        self.following = self.ids[:1]
        """The members that also respond as correct followers. The other member lags behind."""

    def follow(self, message: Message) -> None:
        if message.to in self.following and message.type in RESPONSES:
            index = message.index + len(message.entries)
            response = Message(RESPONSES[message.type], self.node.id, message.to, message.term)
            self.member.core.network.receive(
                response._replace(index=index, context=message.context)
            )

    def message(self, kind: MessageType | None = None) -> Message:
        choose, node = self.choose, self.node
        kind = kind or choose.one_of(FREQUENT if choose.one_in(2) else tuple(MessageType))
        sender = choose.one_of((0, 5, node.id) if choose.one_in(8) else self.ids)
        term = choose.number(node.term) if choose.one_in(6) else node.term
        index = choose.number(choose.one_of((node.last_index, node.last_index, node.committed, 3)))
        entries = [Entry((index + n + 1) % 2**64, term, *self.payload()) for n in choose.up_to(3)]
        if entries and choose.one_in(4):
            odd = entries[0]._replace(index=choose.number(index), term=choose.number(term))
            entries[choose.below(len(entries))] = odd
        has_snapshot = kind is MessageType.SNAPSHOT and not choose.one_in(8)
        return Message(
            *(kind, node.id, sender, term, choose.number(node.term_at(index) or term), index),
            entries=tuple(entries),
            commit=choose.number(node.last_index) if choose.one_in(4) else node.committed,
            snapshot=self.snapshot(term) if has_snapshot else None,
            reject=choose.one_in(4),
            reject_hint=choose.number(index),
            context=choose.one_of((b"", b"CampaignTransfer", (1).to_bytes(8, "little"), b"\1")),
        )

    def payload(self) -> tuple[EntryType, bytes]:
        if self.choose.one_in(12):
            return self.choose.one_of(tuple(EntryType)), self.choose.blob()
        return EntryType.NORMAL, self.choose.one_of((PUT, b""))

    def snapshot(self, term: int) -> Snapshot:
        choose, voters = self.choose, [self.node.id, *self.ids]
        state = ConfState(tuple(voters))
        if choose.one_in(4):
            sets = (tuple(choose.one_of((*voters, 0)) for _ in choose.up_to(2)) for _ in range(4))
            state = ConfState(*sets, choose.one_in(2))
        index = choose.number(self.node.last_index + 3)
        return Snapshot(index, choose.number(term), state, files.v2_store(choose, voters))

    def encoded(self, message: Message) -> bytes:
        more = self.choose.one_in(16)
        return encode_message(message) + (self.proto(raft_pb2.Message) if more else b"")

    def proto(self, kind: type) -> bytes:
        return self.choose.message(kind.DESCRIPTOR, api.KNOWN)

    def answer(self, wire: Wire) -> None:
        """Respond to a request of the member."""
        choose, request = self.choose, bytes(wire.output).split(b" ", 2)
        wire.output.clear()
        if request[0] not in (b"GET", b"POST"):
            return
        path = request[1]
        if path.startswith(b"/raft/stream/"):
            self.streams[path.split(b"/")[3]] = wire, AppendWriter(EntryCache())
            wire.send(b"HTTP/1.1 200 OK\r\nX-Server-Version: 3.7.0\r\n\r\n")
        elif path == b"/raft":
            self.follow(decode_message(request[2].partition(b"\r\n\r\n")[2]))
            wire.send(b"HTTP/1.1 204 No Content\r\n\r\n")
        else:
            body = self.proto(lease_pb2.LeaseInternalResponse)
            if path in JSON_ANSWERS:
                body = choose.json(JSON_ANSWERS[path], 4).encode()
            status = choose.one_of((200, 200, 200, 204, 404, 412, 500))
            head = b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n" % (status, len(body))
            wire.send(choose.damaged(head + choose.damaged(body, 4), 8))

    # -- steps

    async def post_message(self) -> None:
        await self.member.post("/raft", self.encoded(self.message()))

    async def stream_messages(self) -> None:
        choose, name = self.choose, self.choose.one_of((b"message", b"msgapp"))
        if name not in self.streams:
            return
        (wire, appends), data = self.streams[name], b""
        for _ in choose.up_to(3):
            if name == b"msgapp":
                data += appends.encode(self.message(MessageType.APPEND)._replace(context=b""))
            else:
                body = self.encoded(self.message())
                data += LENGTH.pack(len(body)) + body
        wire.send(*choose.pieces(choose.damaged(data, 8)))
        await asyncio.sleep(0.002)

    async def post_snapshot(self) -> None:
        choose, head = self.choose, self.encoded(self.message(MessageType.SNAPSHOT))
        image = files.image(files.tables(choose if choose.one_in(4) else Choices(b"")))
        if choose.one_in(4):
            image = files.with_damaged_pages(choose, image)
        body = choose.damaged(LENGTH.pack(len(head)) + head, 16) + image
        await self.member.post("/raft/snapshot", body)

    async def post_rows(self) -> None:
        choose, head = self.choose, self.encoded(self.message(MessageType.SNAPSHOT))
        body = LENGTH.pack(len(head)) + head
        for name, rows in files.tables(choose if choose.one_in(4) else Choices(b"")).items():
            _, frame = row_frames.encode_frame(name, sorted(rows.items()))
            frame = choose.damaged(frame, 16)
            body += row_frames.FRAME_HEAD.pack(len(frame), google_crc32c.value(frame)) + frame
        await self.member.post(ROWS_PATH, choose.damaged(body + row_frames.LAST_FRAME, 16))

    async def use_http_api(self) -> None:
        choose, wire = self.choose, self.member.connect("peer")
        path = choose.one_of(PATHS).format(choose.text(f"{self.ids[0]:x}", str(self.ids[0]), "5"))
        headers = self.member.core.network.identity.request_headers(to=self.node.id)
        headers = {name: choose.text(value) for name, value in headers.items()}
        body = self.proto(choose.one_of((lease_pb2.LeaseInternalRequest, rpc_pb2.LeaseStatus)))
        if choose.one_in(2):
            body = field(1, field(1, 1) + field(2, 1) if "internal" in path else 1)
        if "hashkv" in path:
            body = choose.json(HASH, 3).encode()
        wire.send(http_request(choose.one_of(("GET", "POST")), path, headers, body))
        await asyncio.sleep(0.005)

    async def change_leader(self) -> None:
        node, sender = self.node, self.choose.one_of(self.ids)
        if node.is_leader:
            heartbeat = Message(MessageType.HEARTBEAT, node.id, sender, (node.term + 1) % 2**64)
            await self.member.post("/raft", encode_message(heartbeat))
        else:
            await self.member.post("/raft", encode_message(self.message(MessageType.TIMEOUT_NOW)))

    async def act_as_client(self) -> None:
        await self.member.call("/etcdserverpb.Lease/LeaseGrant", field(1, 9) + field(2, 1))
        await self.member.call(f"/etcdserverpb.{self.choose.one_of(FORWARDED)}", field(1, 1))

    async def wait(self) -> None:
        await asyncio.sleep(self.choose.one_of((0.01, 0.1, 0.1, 2.5)))


async def run(choose: Choices, directory: Path) -> None:
    flags = {"snapshot_count": 5, "snapshot_catchup_entries": 1, "corrupt_check_time": 1.0}
    with stopped_by(REASONS_TO_STOP):
        async with running(directory, initial_cluster=THREE_MEMBERS, **flags) as member:
            peers = Peers(Choices(b""), member)
            virtual_loop().answer = peers.answer
            member.node.campaign()
            assert await until(lambda: "client:0" in virtual_loop().listeners, 5)
            peers.choose, peers.following = choose, peers.ids[: choose.below(3)]
            steps = [peers.post_message] * 4 + [peers.stream_messages] * 3 + [peers.use_http_api]
            steps += [peers.post_snapshot, peers.post_rows]
            steps += [peers.change_leader, peers.act_as_client, peers.wait]
            for _ in choose.up_to(50):
                await choose.one_of(steps)()
        async with running(directory, initial_cluster=THREE_MEMBERS):
            pass  # it starts again
