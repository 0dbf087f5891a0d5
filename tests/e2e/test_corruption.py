"""Corruption checks find a member with different data and raise an alarm (spec/maintenance.md
§9)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest

from kvserver.proto import kv_pb2
from kvserver.proto import rpc_pb2 as rpc
from kvserver.storage.backend.file_reader import open_file
from tests.support.members.clusters import (
    CALM,
    Cluster,
    ClusterMember,
    cluster_of,
    retry_during_elections,
)
from tests.support.members.servers import KEYDECK_COMMAND, STOPPED, wait_until
from tests.support.storage.database_files import replace_record

SECONDS_MAX = 120.0
CORRUPT = (grpc.StatusCode.DATA_LOSS, "etcdserver: corrupt cluster")


def corrupt_value(member: ClusterMember, key: bytes) -> None:
    """Change one byte of the latest value of `key` in the database of a stopped member. The
    checksums stay valid, as if the member had applied something else than the others."""
    path = member.process.data_dir / "member" / "snap" / "db"
    with open_file(str(path)) as reader:
        records = list(reader.descending("key"))
    for revision, record in records:
        pair = kv_pb2.KeyValue.FromString(record)
        if pair.key == key:
            pair.value = bytes((pair.value[0] ^ 1,)) + pair.value[1:]
            replace_record(str(path), revision, pair.SerializeToString())
            return
    raise AssertionError(f"{key!r} is not in the file")


def alarms(member: ClusterMember) -> list[tuple[int, int]]:
    found = retry_during_elections(
        lambda: member.maintenance.Alarm(rpc.AlarmRequest(), timeout=30)
    ).alarms
    return [(alarm.memberID, alarm.alarm) for alarm in found]


def refused(call: Callable[[], object]) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.RpcError) as caught:
        call()
    return caught.value.code(), caught.value.details()


@pytest.fixture
def corrupted(
    tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[tuple[Cluster, ClusterMember]]:
    """A cluster of three, and a stopped follower with one corrupted byte. That follower never
    becomes leader, because the leader's data counts as correct."""
    flags = (*CALM, *request.param)
    with cluster_of(
        tmp_path, KEYDECK_COMMAND, KEYDECK_COMMAND, KEYDECK_COMMAND, flags=flags
    ) as cluster:
        revision = 0
        for number in range(20):
            revision = cluster[0].put(b"k%02d" % number, b"value")
        cluster.wait_equal(revision)
        follower = cluster.followers()[0]
        assert follower.process.terminate() == STOPPED
        corrupt_value(follower, b"k07")
        yield cluster, follower


@pytest.mark.parametrize("corrupted", [("--corrupt-check-time=1s",)], indirect=True)
def test_periodic_corruption_check_detects_a_member_with_different_data(
    corrupted: tuple[Cluster, ClusterMember],
) -> None:
    """The check raises an alarm for the corrupted member (spec/maintenance.md case 33)."""
    cluster, follower = corrupted
    follower.process.spawn()

    def has_alarm() -> bool:
        return all(member.process.answers() and alarms(member) for member in cluster.members)

    wait_until(has_alarm, SECONDS_MAX, "every member has the alarm")
    number = follower.status().header.member_id
    for member in cluster.members:
        assert alarms(member) == [(number, rpc.CORRUPT)]
        assert refused(lambda member=member: member.put_once(b"x", b"y")) == CORRUPT
        assert member.get(b"k03") == b"value"
        assert f"memberID:{number} alarm:CORRUPT " in member.status().errors
    assert "found data inconsistency with peers" in cluster.leader().process.log(500_000)


@pytest.mark.parametrize(
    "corrupted",
    [("--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=1s")],
    indirect=True,
)
def test_compact_hash_check_detects_a_member_with_different_data(
    corrupted: tuple[Cluster, ClusterMember],
) -> None:
    """The members compare their hashes after a compaction (spec/maintenance.md case 34)."""
    cluster, follower = corrupted
    follower.process.start()
    # Only one: a member has no hash of a compaction that arrives before the previous one has ended.
    cluster.leader().kv.Compact(rpc.CompactionRequest(revision=10), timeout=30)
    alarm = (follower.status().header.member_id, rpc.CORRUPT)
    wait_until(
        lambda: all(alarm in alarms(member) for member in cluster.members),
        SECONDS_MAX,
        "every member has the alarm",
    )
    # A check that runs while the intact follower is compacting finds no majority, and names nobody.
    assert set(alarms(cluster[0])) - {(0, rpc.CORRUPT)} == {alarm}
    assert refused(lambda: cluster[1].put_once(b"x", b"y")) == CORRUPT


@pytest.mark.parametrize("corrupted", [("--experimental-initial-corrupt-check",)], indirect=True)
def test_initial_corruption_check_detects_a_member_with_different_data(
    corrupted: tuple[Cluster, ClusterMember],
) -> None:
    cluster, follower = corrupted
    follower.process.spawn()
    assert follower.process.wait_exit(SECONDS_MAX) == 1
    assert "found data inconsistency with peers" in follower.process.log(500_000)
    assert not alarms(cluster.leader())
    corrupt_value(follower, b"k07")  # restores the original byte
    follower.process.start()
    assert "initial corruption checking passed; no corruption" in follower.process.log(500_000)
    assert len(cluster.wait_equal(follower.put(b"and", b"goes on"))) == 1
