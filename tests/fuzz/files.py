"""Builds databases and log entries with unusual contents but valid checksums, and runs `kvutl`."""

from __future__ import annotations

import hashlib
import io
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

from kvserver.proto import auth_pb2, kv_pb2, lease_pb2, rpc_pb2
from kvserver.storage.bbolt import format as bbolt
from kvserver.storage.mvcc.revision import revision_key
from kvserver.tools.kvutl.main import run
from tests.fuzz.api import KNOWN
from tests.fuzz.choices import Choices, field
from tests.fuzz.member import OWN_URL
from tests.support.storage.bbolt_image import write_image

PAGE_BYTES = 1024
Tables = dict[bytes, dict[bytes, bytes]]


def member_fields(number: int, url: str = OWN_URL) -> dict[str, Any]:
    return {"id": number, "peerURLs": [url], "name": "m0", "clientURLs": ["http://m0:2379"]}


def v2_store(choose: Choices, members: list[int]) -> bytes:
    """Encode the membership in the v2 store format of a Raft snapshot."""

    def node(number: int) -> dict[str, Any]:
        value = {"Value": choose.json(member_fields(number), 60)}
        return {"Children": {"raftAttributes": value, "attributes": value}}

    keys = {"Children": {"a": {"Path": "/1/" + choose.text()}} if choose.one_in(8) else {}}
    zero = {
        "members": {"Children": {f"{number:x}": node(number) for number in members}},
        "removed_members": {"Children": {choose.text("7"): {}}},
        "version": {"Value": choose.text("3.5.0", "3.7.0")},
    }
    return choose.json({"Root": {"Children": {"0": {"Children": zero}, "1": keys}}}, 150).encode()


def tables(choose: Choices, member: int = 1, index: int = 1) -> Tables:
    """Return the buckets of an etcd database, with a few malformed rows."""

    def odd(row: bytes, kind: Any = None) -> bytes:
        if kind is not None and choose.one_in(24):
            return choose.message(kind.DESCRIPTOR, KNOWN)
        return choose.damaged(row, 60)

    def revision(main: int, sub: int = 0) -> bytes:
        return odd(revision_key(choose.number() >> 2 if choose.one_in(40) else main, sub))

    records = {}
    for main in range(2, 12):
        key = choose.one_of((b"a", b"b", b"/registry/pods/a/b"))
        record = kv_pb2.KeyValue(key=key, create_revision=2, mod_revision=main, version=main - 1)
        record.value, record.lease = b"v" * 300, choose.below(3)
        if choose.one_in(4):
            records[revision(main) + b"t"] = odd(field(1, key), kv_pb2.KeyValue)
        else:
            content = b"" if choose.one_in(40) else record.SerializeToString()
            records[revision(main, choose.below(2))] = odd(content, kv_pb2.KeyValue)
    meta = {b"consistent_index": odd(index.to_bytes(8)), b"term": odd((1).to_bytes(8))}
    meta[b"confState"] = choose.json({"voters": [member]}, 40).encode()
    for name in (b"scheduledCompactRev", b"finishedCompactRev"):
        if choose.one_in(2):
            meta[name] = revision(choose.below(14))
    permission = field(1, 2) + field(2, b"a") + field(3, b"b")
    return {
        b"alarm": {
            odd(field(1, 7) + field(2, 1), rpc_pb2.AlarmMember): b"" for _ in choose.up_to(1)
        },
        b"auth": {b"authEnabled": odd(b"\0"), b"authRevision": odd((3).to_bytes(8))},
        b"authRoles": {odd(b"role"): odd(field(1, b"role") + field(2, permission), auth_pb2.Role)},
        b"authUsers": {odd(b"user"): odd(field(1, b"user") + field(3, b"role"), auth_pb2.User)},
        b"cluster": {
            b"clusterVersion": choose.text("3.7.0", "3.5.0").encode(),
            b"downgrade": choose.json({"target-version": "", "enabled": False}, 30).encode(),
        },
        b"key": records,
        b"lease": {odd((1).to_bytes(8)): odd(field(1, 1) + field(2, 100), lease_pb2.Lease)},
        b"members": {odd(b"%x" % member): choose.json(member_fields(member), 60).encode()},
        b"members_removed": {odd(b"7"): b"removed"},
        b"meta": meta,
    }


def image(buckets: Tables) -> bytes:
    sound = [
        (name, sorted(row for row in rows.items() if 0 < len(row[0]) <= bbolt.KEY_BYTES_MAX))
        for name, rows in buckets.items()
    ]
    return write_image(sound, PAGE_BYTES)


def with_damaged_pages(choose: Choices, content: bytes) -> bytes:
    """Corrupt numbers in the page headers, which define the structure of the B+ trees."""
    result = bytearray(content)
    pages = len(result) // PAGE_BYTES
    for _ in choose.up_to(3):
        at = choose.below(pages) * PAGE_BYTES + 2 * choose.below(choose.one_of((24, 64, 508)))
        size = choose.one_of((2, 4, 8))
        number = choose.number() if choose.one_in(3) else choose.below(pages)
        result[at : at + size] = (number % 256**size).to_bytes(size, "little")
    for start in (bbolt.HEADER_BYTES, PAGE_BYTES + bbolt.HEADER_BYTES):
        end = start + bbolt.META_BODY.size
        bbolt.CHECKSUM.pack_into(result, end, bbolt.fnv1a(result[start:end]))
    return choose.damaged(bytes(result), 16)


def with_digest(content: bytes) -> bytes:
    return content + hashlib.sha256(content).digest()


def kvutl(*arguments: object) -> int:
    """Run a kvutl command and return its exit code. Exceptions that a user would see propagate."""
    with io.TextIOWrapper(io.BytesIO()) as output, redirect_stdout(output), redirect_stderr(output):
        return run([str(argument) for argument in arguments])
