"""Keydeck and etcd use the same WAL format: each reads what the other has written.

The tests run real etcd servers. The encoder must also reproduce etcd's bytes exactly.
"""

from __future__ import annotations

import base64
import http.client
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvserver.raft.codec import decode_entry
from kvserver.raft.types import EntryType
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.snap.snapshotter import Snapshotter
from kvserver.storage.snap.starting_point import open_starting_point
from kvserver.storage.wal.payload import (
    decode_hard_state,
    decode_metadata,
    decode_snapshot_record,
    encode_snapshot_record,
)
from kvserver.storage.wal.reader import SegmentReader
from kvserver.storage.wal.wal import Wal
from kvserver.wire.raftpb import encode_hard_state
from kvserver.wire.wal_frame import RecordType, encode_entries, encode_record
from tests.support.members.servers import ServerProcess, etcd_server
from tests.support.programs.etcd_binaries import EtcdRelease, etcd_release, releases

FS = RealFileSystem()
KEYS = 130


@pytest.fixture(params=releases("3.4", "3.5", "3.7"))
def release(request: pytest.FixtureRequest) -> EtcdRelease:
    return etcd_release(request.param)


@pytest.fixture
def etcd(release: EtcdRelease, tmp_path: Path) -> Iterator[ServerProcess]:
    server = etcd_server(release, tmp_path / "etcd", flags=["--snapshot-count=100000"])
    yield server
    if server.process is not None:
        server.kill()


def call(server: ServerProcess, path: str, **body: object) -> dict[str, object]:
    """One request through the JSON gateway; bytes go as base64."""
    encoded = {
        name: base64.b64encode(value).decode() if isinstance(value, bytes) else value
        for name, value in body.items()
    }
    connection = http.client.HTTPConnection("127.0.0.1", server.client_port, timeout=60)
    try:
        connection.request("POST", f"/v3/kv/{path}", json.dumps(encoded))
        response = connection.getresponse()
        result: dict[str, object] = json.loads(response.read())
        assert response.status == 200, result
        return result
    finally:
        connection.close()


def put(server: ServerProcess, first: int, last: int) -> None:
    for number in range(first, last + 1):
        value = bytes((number * 5 + i) % 256 for i in range(number * 7))
        call(server, "put", key=b"key-%05d" % number, value=value)


def stored(server: ServerProcess) -> list[object]:
    result = call(server, "range", key=b"key-", range_end=b"key.")
    kvs = result["kvs"]
    assert isinstance(kvs, list)
    return kvs


def wal_dir(server: ServerProcess) -> Path:
    return server.data_dir / "member" / "wal"


def rebuilt(image: bytes) -> tuple[bytes, bytes]:
    """Return the used bytes of an etcd segment, and the same records as encoded by Keydeck."""
    reader = SegmentReader("segment", image, 0, is_last=True)
    out: list[bytes] = []
    crc = 0
    for kind, data in reader:
        if kind == RecordType.ENTRY:
            crc = encode_entries([decode_entry(data)], crc, out)
            continue
        if kind == RecordType.STATE:
            data = encode_hard_state(*decode_hard_state(data))
        elif kind == RecordType.SNAPSHOT:
            data = encode_snapshot_record(decode_snapshot_record(data))
        frame, crc = encode_record(RecordType(kind), data, crc)
        out.append(frame)
    return image[: reader.offset], b"".join(out)


def test_wal_of_etcd_is_read_and_re_encoded_identically(
    etcd: ServerProcess, release: EtcdRelease
) -> None:
    etcd.start()
    put(etcd, 1, KEYS)
    etcd.kill()
    wal = Wal.open(FS, str(wal_dir(etcd)))
    contents = wal.read_all()
    wal.close()
    assert decode_metadata(contents.metadata).node_id > 0
    assert [entry.index for entry in contents.entries] == list(range(1, len(contents.entries) + 1))
    assert contents.entries[0].type is EntryType.CONF_CHANGE
    assert len([entry for entry in contents.entries if b"key-" in entry.data]) == KEYS
    assert contents.hard_state.commit >= KEYS
    theirs, ours = rebuilt((wal_dir(etcd) / "0000000000000000-0000000000000000.wal").read_bytes())
    if release.line != "3.7":  # it omits fields that have their default value
        assert ours == theirs


def test_wal_written_by_etcd_is_opened_at_its_newest_snapshot(etcd: ServerProcess) -> None:
    etcd.flags = [*etcd.flags, "--snapshot-count=50"]
    etcd.start()
    put(etcd, 1, KEYS)
    etcd.terminate()
    snapshotter = Snapshotter(FS, str(etcd.data_dir / "member" / "snap"))
    start = open_starting_point(FS, str(wal_dir(etcd)), snapshotter)
    start.wal.close()
    assert start.snapshot is not None
    assert start.snapshot.index == snapshotter.files()[0].index
    assert len(start.snapshot.conf_state.voters) == 1
    assert start.contents.entries[0].index == start.snapshot.index + 1


def test_etcd_starts_on_a_wal_written_by_keydeck(etcd: ServerProcess, tmp_path: Path) -> None:
    """etcd must read many small segments without a database, and append to the last one. Keydeck
    then reads the appended entries."""
    etcd.start()
    put(etcd, 1, KEYS)
    before = stored(etcd)
    etcd.kill()

    theirs = Wal.open(FS, str(wal_dir(etcd)))
    contents = theirs.read_all()
    theirs.close()
    ours = Wal.create(FS, str(tmp_path / "ours"), contents.metadata, segment_bytes=20_000)
    for entry in contents.entries:
        ours.write(ours.encode(contents.hard_state, [entry], True))
    ours.write(ours.encode(contents.hard_state, [], False))
    ours.close()
    shutil.rmtree(wal_dir(etcd))
    (tmp_path / "ours").rename(wal_dir(etcd))
    (etcd.data_dir / "member" / "snap" / "db").unlink()
    assert len(list(wal_dir(etcd).glob("*.wal"))) > 2

    etcd.start()
    assert stored(etcd) == before
    put(etcd, KEYS + 1, KEYS + 5)
    etcd.kill()
    again = Wal.open(FS, str(wal_dir(etcd)))
    entries = again.read_all().entries
    again.close()
    assert entries[: len(contents.entries)] == contents.entries
    assert b"key-%05d" % (KEYS + 5) in entries[-1].data


def test_etcd_cannot_open_a_wal_that_keydeck_has_locked(etcd: ServerProcess) -> None:
    etcd.start()
    put(etcd, 1, 1)
    etcd.kill()
    wal = Wal.open(FS, str(wal_dir(etcd)))
    etcd.spawn()
    assert etcd.wait_exit(60) == 1, "etcd finds the log locked"
    wal.read_all()
    wal.close()
