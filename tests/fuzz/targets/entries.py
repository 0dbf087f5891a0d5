"""Fuzzes the entries that an etcd leader commits: all operations and conf changes, with any values.
The member must apply all of them, and be able to restart."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

from kvserver.proto import internal_pb2
from kvserver.raft.codec import encode_message
from kvserver.raft.types import Entry, EntryType, Message, MessageType
from tests.fuzz import api
from tests.fuzz.choices import Choices, field
from tests.fuzz.loop import until
from tests.fuzz.member import THREE_MEMBERS, Member, running

FIELDS = internal_pb2.InternalRaftRequest.DESCRIPTOR.fields
OPERATIONS = [descriptor for descriptor in FIELDS if descriptor.name not in ("ID", "header", "v2")]
WRITES = [
    descriptor
    for descriptor in OPERATIONS
    if descriptor.name in ("put", "txn", "delete_range", "lease_grant")
]
KNOWN = {**api.KNOWN, "ver": ("3.7.0", "3.6.0"), "hashedPassword": ("aGFzaA==",)}
TERM = 2
ROOT = field(1, b"root")
WITH_AUTHENTICATION = [(1100, ROOT), (1200, ROOT), (1104, ROOT + field(2, b"root")), (1000, b"")]


def command(choose: Choices, member: Member) -> bytes:
    operation = choose.one_of(WRITES if choose.one_in(2) else OPERATIONS)
    body = api.request(choose, operation.message_type, KNOWN, is_valid=True)
    user = choose.one_of((b"root", b"root", b"user", b""))
    revision = choose.number(member.core.state.auth.revision)
    header = field(1, 1) + (field(2, user) + field(3, revision) if user else b"")
    return field(operation.number, body) + field(100, header)


def legacy_request(choose: Choices, number: int) -> bytes:
    """Encode a v2 request, with which etcd up to 3.5 publishes attributes and the cluster
    version."""
    path = choose.one_of(("/0/version", f"/0/members/{number:x}/attributes", f"/1/{choose.text()}"))
    attributes = {"name": choose.text("m1"), "clientURLs": choose.one_of((None, [choose.text()]))}
    value = "3.5.0" if path == "/0/version" else json.dumps(attributes)
    method = choose.one_of((b"PUT", b"SYNC", b"QGET", b"POST", b"DELETE"))
    return field(1, 1) + field(2, method) + field(3, path.encode()) + field(4, value.encode())


def conf_change(choose: Choices, number: int) -> bytes:
    fields = {"id": number, "peerURLs": [choose.text("http://m1:2380", f"http://m{number}:1")]}
    fields |= {"isLearner": choose.one_in(2), "isPromote": choose.one_in(4)}
    context = json.dumps(fields).encode()
    return field(1, 1) + field(2, choose.below(4)) + field(3, number) + field(4, context)


async def commit(member: Member, leader: int, kind: EntryType, data: bytes) -> None:
    node = member.node
    last = node.last_index
    entries = (Entry(last + 1, TERM, kind, data),)
    append = Message(MessageType.APPEND, node.id, leader, TERM, node.term_at(last), last, entries)
    await member.post("/raft", encode_message(append._replace(commit=last + 1)))
    assert await until(lambda: node.applied_index > last, 1), "an entry isn't applied"


async def run(choose: Choices, directory: Path) -> None:
    async with running(directory, initial_cluster=THREE_MEMBERS) as member:
        leader, other = (v for v in member.node.conf_state.voters if v != member.node.id)
        for number, body in WITH_AUTHENTICATION * choose.one_in(2):
            data = field(number, body) + field(100, field(1, 1))
            await commit(member, leader, EntryType.NORMAL, data)
        for _ in choose.up_to(80):
            kind, number = EntryType.NORMAL, choose.one_of((other, 4, 5))
            if choose.one_in(8):
                kind, data = EntryType.CONF_CHANGE, conf_change(choose, number)
            else:
                is_legacy = choose.one_in(12)
                data = legacy_request(choose, number) if is_legacy else command(choose, member)
            await commit(member, leader, kind, data)
        await asyncio.sleep(0.2)
    async with running(directory, initial_cluster=THREE_MEMBERS):
        pass
