"""Fuzzes etcd's WAL segments and `.snap` files. `kvutl` reads the data directory, and a member must
either convert it and start, or exit with a message."""

from __future__ import annotations

from pathlib import Path

from google_crc32c import extend as extend_crc

from kvserver.proto import internal_pb2, raft_pb2, record_pb2
from kvserver.wire.wal_frame import RecordType, encode_record
from tests.fuzz import api, files
from tests.fuzz.choices import Choices, field
from tests.fuzz.member import running, stopped_by

MEMBER = 1
SNAPSHOT_INDEX = 2
CONF_STATE = field(1, MEMBER)
PUT = field(4, field(1, b"a") + field(2, b"v" * 400)) + field(100, field(1, 1))


def odd(choose: Choices, data: bytes, kind: type) -> bytes:
    if choose.one_in(40):
        return data * choose.below(2) + choose.message(kind.DESCRIPTOR, api.KNOWN)
    return choose.damaged(data, 80)


def records(choose: Choices, first: int) -> list[tuple[int, bytes]]:
    """Return the records of the WAL segment that begins with entry `first`."""
    found = [(RecordType.CRC, b""), (RecordType.METADATA, field(1, MEMBER) + field(2, 9))]
    if first == 1:
        found.append((RecordType.SNAPSHOT, field(1, 0) + field(2, 0)))
    for index in range(first, first + 3):
        kind, data = 0, odd(choose, PUT, internal_pb2.InternalRaftRequest)
        if index == 1 or choose.one_in(6):
            context = choose.json(files.member_fields(index), 40).encode()
            kind, data = 1, odd(choose, field(3, index) + field(4, context), raft_pb2.ConfChange)
        entry = field(1, kind) + field(2, 1) + field(3, index) + field(4, data)
        found.append((RecordType.ENTRY, odd(choose, entry, raft_pb2.Entry)))
    state = field(1, 1) + field(2, MEMBER) + field(3, first + 2)
    found.append((RecordType.STATE, odd(choose, state, raft_pb2.HardState)))
    if first == 1:
        snapshot = field(1, SNAPSHOT_INDEX) + field(2, 1) + field(3, CONF_STATE)
        found.append((RecordType.SNAPSHOT, odd(choose, snapshot, record_pb2.Snapshot)))
    if choose.one_in(6):
        kind, data = found.pop(choose.below(len(found)))
        found.insert(choose.below(len(found)), (choose.one_of((kind, *range(7))), data))
    return found


def write_log(choose: Choices, directory: Path) -> None:
    crc = 0
    for sequence, first in enumerate((1, 4)):
        content = b""
        for kind, data in records(choose, first):
            frame, crc = encode_record(kind, choose.damaged(data, 120), crc)
            content += frame
        if choose.one_in(8):  # a sector that never reached the disk
            at = 512 * choose.below(3)
            content = content[:at] + bytes(512) + content[at + 512 :]
        content = choose.damaged(content, 8) + bytes(1024 * sequence)
        name = f"{sequence:016x}-{first * sequence:016x}.wal"
        (directory / name).write_bytes(content)


def write_snapshot(choose: Choices, directory: Path) -> None:
    conf_state = odd(choose, CONF_STATE, raft_pb2.ConfState)
    metadata = field(1, conf_state) + field(2, SNAPSHOT_INDEX) + field(3, 1)
    data = field(1, files.v2_store(choose, [MEMBER])) + field(2, metadata)
    data = odd(choose, data, raft_pb2.Snapshot)
    content = choose.damaged(field(1, extend_crc(0, data)) + field(2, data), 16)
    (directory / f"{1:016x}-{SNAPSHOT_INDEX:016x}.snap").write_bytes(content)


async def run(choose: Choices, directory: Path) -> None:
    wal, snap = directory / "member/wal", directory / "member/snap"
    wal.mkdir(parents=True)
    snap.mkdir()
    write_log(choose, wal)
    write_snapshot(choose, snap)
    tables = files.tables(choose if choose.one_in(3) else Choices(b""), MEMBER, 2 + choose.below(3))
    if choose.one_in(3):  # as etcd 3.4 writes it
        del tables[b"meta"][b"confState"], tables[b"meta"][b"term"]
    (snap / "db").write_bytes(files.image(tables))
    files.kvutl(*choose.one_of((["check"], ["dump-logs"], ["dump-logs", "--raw"])), directory)
    with stopped_by(".*"):
        async with running(directory, force_new_cluster=choose.one_in(4)):
            pass
