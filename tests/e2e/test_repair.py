"""A member with damaged files gets its data from Keydeck or etcd (docs/guides/damage.md)."""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvserver.client.diagnosis import Severity
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.member_record import read_record, write_record
from kvserver.tools.kvctl.doctor import examine
from tests.support.clusters import SECONDS_MAX, Cluster, ClusterMember, cluster_of
from tests.support.damage import BLOCK_BYTES, DELETION, TRUNCATION, ZEROED_END, damage_file
from tests.support.servers import KEYDECK_COMMAND, STOPPED, kinds, program, wait_until

KEY, VALUE = b"the-key", b"the-value"
LOG_BYTES = 10_000_000


def flip_bit_of(text: bytes) -> Callable[[Path], None]:
    """Old pages may hold copies of a record, so all copies are changed."""
    flipped = bytes([text[0] ^ 1]) + text[1:]
    return lambda path: path.write_bytes(path.read_bytes().replace(text, flipped))


def replace_page(page: bytes) -> Callable[[Path], None]:
    def replace(path: Path) -> None:
        content = path.read_bytes()
        pages = [content[at : at + BLOCK_BYTES] for at in range(0, len(content), BLOCK_BYTES)]
        path.write_bytes(b"".join(page if VALUE in old else old for old in pages))

    return replace


def of_kind(kind: str) -> Callable[[Path], None]:
    return lambda path: damage_file(path, kind, random.Random(1))


DAMAGE = {
    "bit of a value": ("snap/db", flip_bit_of(VALUE)),
    "bit of a key": ("snap/db", flip_bit_of(KEY)),
    "page of zeros": ("snap/db", replace_page(bytes(BLOCK_BYTES))),
    "page of noise": ("snap/db", replace_page(random.Random(1).randbytes(BLOCK_BYTES))),
    "truncated database": ("snap/db", lambda path: os.truncate(path, 3 * BLOCK_BYTES)),
    "bit in the WAL": ("wal/*.wal", flip_bit_of(b"latest")),
    "zeroed end of the WAL": ("wal/*.wal", of_kind(ZEROED_END)),
    "truncated WAL": ("wal/*.wal", of_kind(TRUNCATION)),
    "deleted WAL": ("wal/*.wal", of_kind(DELETION)),
}


@contextmanager
def cluster_with_data(directory: Path, peers: str = "keydeck") -> Iterator[Cluster]:
    """The first member is Keydeck. The leader's log is compacted, so it has to send a snapshot."""
    flags = ("--snapshot-count=20", "--snapshot-catchup-entries=5")
    with cluster_of(directory, KEYDECK_COMMAND, *[program(peers)] * 2, flags=flags) as cluster:
        cluster[1].put(KEY, VALUE)
        for number in range(50):
            cluster[1].put(b"k%d" % number, b"x" * 500)
        yield cluster


def stop_and_damage(member: ClusterMember, name: str) -> None:
    member.put(b"latest", b"")
    assert member.process.terminate() == STOPPED
    pattern, damage = DAMAGE[name]
    damage(max((member.process.data_dir / "member").glob(pattern)))


def repairs(member: ClusterMember) -> int:
    return member.process.log(LOG_BYTES).count("repairing this member from the others")


def forget_repairs(member: ClusterMember) -> None:
    fs, directory = RealFileSystem(), str(member.process.data_dir / "member")
    record = read_record(fs, directory)
    assert record is not None
    write_record(fs, directory, record._replace(repairs=()))


@pytest.mark.parametrize("peers", kinds())
def test_damaged_member_repairs_itself(tmp_path: Path, peers: str) -> None:
    with cluster_with_data(tmp_path, peers) as cluster:
        member = cluster[0]
        member_id = member.status().header.member_id
        for count, name in enumerate(DAMAGE, 1):
            stop_and_damage(member, name)
            forget_repairs(member)
            revision = cluster[1].put(b"meanwhile", name.encode())
            member.process.start()
            assert member.get(KEY, serializable=True) == VALUE, name
            assert member.get(b"meanwhile", serializable=True) == name.encode()
            assert repairs(member) == count, name
            assert len(cluster.wait_equal(revision)) == 1, name
        assert member.status().header.member_id == member_id
        assert (member.process.data_dir / "member/snap/db.damaged").exists()
        cluster.lead(member)

        with cluster[1].process.client() as client:
            findings = examine(client, SECONDS_MAX).findings
        (finding,) = (finding for finding in findings if finding.id == "member-repaired")
        assert finding.severity is Severity.WARN
        assert finding.summary.startswith("The log of m0 was damaged.")


def test_damaged_member_changes_nothing_with_repair_off_or_without_a_majority(
    tmp_path: Path,
) -> None:
    with cluster_with_data(tmp_path) as cluster:
        member, process = cluster[0], cluster[0].process
        stop_and_damage(member, "bit in the WAL")
        flags, process.flags = process.flags, (*process.flags, "--self-repair=false")
        process.spawn()
        assert process.wait_exit(SECONDS_MAX) == 1
        assert "crc mismatch" in process.log()

        process.flags = flags
        cluster[1].process.kill()
        process.spawn()
        wait_until(lambda: "waits for a healthy majority" in process.log(), SECONDS_MAX, "waiting")
        assert process.terminate() == STOPPED
        assert not list(process.data_dir.rglob("*.damaged"))

        cluster.start()
        assert member.get(KEY, serializable=True) == VALUE
        assert repairs(member) == 1
