"""Keydeck continues on the data directories of real etcds, and they on Keydeck's."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from pathlib import Path

import pytest

from kvserver.cli.kvutl.main import run as kvutl
from kvserver.proto import rpc_pb2 as rpc
from tests.support.cluster_proc import (
    CALL_SECONDS_MAX,
    KEYDECK,
    Cluster,
    ClusterMember,
    cluster_of,
)
from tests.support.etcd_binaries import etcd_release

SHORT_LOG = ("--snapshot-count=50",)
PUTS = 230
"""More than four raft snapshots."""
RELEASES = ("3.4", "3.5", "3.7")


def command(line: str) -> tuple[str, ...]:
    return (str(etcd_release(line).etcd),)


def write(member: ClusterMember) -> None:
    """Keys, deletions, a compaction, a lease, a user and a role."""
    for number in range(PUTS):
        member.put(b"k%03d" % (number % 100), b"%d" % number)
    member.kv.DeleteRange(rpc.DeleteRangeRequest(key=b"k001"), timeout=CALL_SECONDS_MAX)
    member.kv.Compact(rpc.CompactionRequest(revision=50, physical=True), timeout=CALL_SECONDS_MAX)
    member.lease.LeaseGrant(rpc.LeaseGrantRequest(ID=77, TTL=3600), timeout=CALL_SECONDS_MAX)
    member.kv.Put(rpc.PutRequest(key=b"leased", lease=77), timeout=CALL_SECONDS_MAX)
    member.auth.RoleAdd(rpc.AuthRoleAddRequest(name="reader"), timeout=CALL_SECONDS_MAX)
    member.auth.UserAdd(rpc.AuthUserAddRequest(name="u", password="p"), timeout=CALL_SECONDS_MAX)
    member.auth.UserGrantRole(
        rpc.AuthUserGrantRoleRequest(user="u", role="reader"), timeout=CALL_SECONDS_MAX
    )


def state(member: ClusterMember) -> dict[str, object]:
    """Everything that has to be the same under the other program."""
    timeout = CALL_SECONDS_MAX
    leased = member.lease.LeaseTimeToLive(
        rpc.LeaseTimeToLiveRequest(ID=77, keys=True), timeout=timeout
    )
    user = member.auth.UserGet(rpc.AuthUserGetRequest(name="u"), timeout=timeout)
    return {
        "hash": member.hash_kv(),
        "members": [(m.ID, m.name, list(m.peerURLs)) for m in member.members()],
        "lease": (leased.grantedTTL, list(leased.keys)),
        "roles": list(user.roles),
    }


def change_program(member: ClusterMember, program: Sequence[str], *, kills: bool = False) -> None:
    """Stop the member and start another program on its data directory."""
    process = member.process
    if kills:
        process.kill()
    else:
        process.terminate()
    if process.command == KEYDECK:
        assert kvutl(["migrate", "--to=etcd", f"--data-dir={process.data_dir}"]) == 0
    process.command = program
    process.start()


@pytest.mark.parametrize("kills", [False, True])
@pytest.mark.parametrize("line", sorted(RELEASES))
def test_keydeck_continues_on_the_data_directory_of_etcd(
    line: str, kills: bool, tmp_path: Path
) -> None:
    with cluster_of(tmp_path, command(line), flags=SHORT_LOG) as cluster:
        member = cluster[0]
        write(member)
        before = state(member)
        change_program(member, KEYDECK, kills=kills)
        assert state(member) == before
        member.put(b"new", b"1")
        if line == "3.7":  # Keydeck alone raises the cluster version, which older releases reject
            before = state(member)
            change_program(member, command(line), kills=kills)
            assert state(member) == before


class Writer:
    """Writes numbered keys from a thread; `acknowledged` has those that must not be lost."""

    def __init__(self, cluster: Cluster) -> None:
        self.acknowledged = 0
        self._cluster = cluster
        self._stops = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stops.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stops.is_set():
            number = self.acknowledged
            # The client of a member that is stopped waits until it runs again.
            self._cluster[number % 3].put(b"w%06d" % number, b"x")
            self.acknowledged = number + 1


@pytest.mark.parametrize(("line", "moved"), [("3.5", 2), ("3.7", 3)])
def test_cluster_changes_its_program_member_by_member(
    line: str, moved: int, tmp_path: Path
) -> None:
    """There and back under load. One etcd 3.5 stays, so that the cluster version does."""
    etcd = command(line)
    with cluster_of(tmp_path, etcd, etcd, etcd, flags=SHORT_LOG) as cluster:
        with Writer(cluster) as writer:
            for program in (KEYDECK, etcd):
                for member in cluster.members[:moved]:
                    change_program(member, program)
                    seen = writer.acknowledged
                    member.put(b"after", b"%d" % seen)
        request = rpc.RangeRequest(key=b"w", range_end=b"x", count_only=True)
        for member in cluster.members:
            found = member.kv.Range(request, timeout=CALL_SECONDS_MAX)
            assert found.count >= writer.acknowledged > 0
        assert len(cluster.wait_equal(cluster[0].put(b"last", b""))) == 1
