"""The server raises the revision after a restore, whichever tool made it (spec/cluster.md §2.5)."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest

from kvserver.proto import rpc_pb2 as rpc
from kvserver.storage.bbolt.bump import ClockBump
from kvserver.testing.process import start_together
from tests.support import grpc_stubs
from tests.support.members.clusters import Cluster, ClusterMember, cluster_of
from tests.support.members.servers import ETCD, KEYDECK, PROGRAMS, program
from tests.support.programs.etcd_binaries import etcd_release
from tests.support.storage.snapshots import etcdutl, run_tool, save

pytestmark = pytest.mark.integration

KEEP = "--keep-revisions"
FAST = ("--heartbeat-interval=50", "--election-timeout=500")
SAVED_REVISION = 4
NOT_RAISED = "the revision was not raised after the restore"


@pytest.fixture(scope="module")
def snapshot(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("saved")
    with cluster_of(directory, program(KEYDECK)) as cluster:
        for value in (b"1", b"2", b"saved"):
            revision = cluster[0].put_once(b"key", value)
        assert revision == SAVED_REVISION
        save(cluster[0].process, directory / "snapshot.db")
    return directory / "snapshot.db"


@contextmanager
def restored(
    directory: Path, snapshot: Path, tool: str, kinds: list[str], *options: str
) -> Iterator[Cluster]:
    """Restore a cluster with one member of each of `kinds`, without starting it."""
    path = etcdutl(etcd_release()) if tool == "etcdutl" else PROGRAMS / tool
    with cluster_of(directory, *map(program, kinds), flags=FAST, starts=False) as cluster:
        for member in cluster.members:
            process = member.process
            process.data_dir.parent.mkdir(parents=True, exist_ok=True)
            identity = (
                f"--data-dir={process.data_dir}",
                f"--name={process.name}",
                f"--initial-cluster={process.initial_cluster}",
                f"--initial-advertise-peer-urls={process.peer_url}",
            )
            done = run_tool([path, "snapshot", "restore", snapshot, *identity, *options])
            assert done.returncode == 0, done.stderr
        yield cluster


def clock_revision() -> int:
    return ClockBump(time.time()).revision_after(0)


def start(*members: ClusterMember) -> None:
    start_together([member.process for member in members])


def revision_of(cluster: Cluster) -> int:
    """Return the revision, after checking that the running members have the same restored data."""
    assert {member.get(b"key") for member in cluster.running()} == {b"saved"}
    (revision,) = {member.status().header.revision for member in cluster.running()}
    return revision


def check_equal_after_a_write(cluster: Cluster) -> None:
    assert len(cluster.wait_equal(cluster.running()[-1].put(b"new", b"value"))) == 1


@pytest.mark.parametrize(("tool", "size"), [("etcdutl", 1), ("etcdutl", 3), ("kvutl", 3)])
def test_restored_cluster_raises_its_revision_once(snapshot, tmp_path, tool, size) -> None:
    with restored(tmp_path, snapshot, tool, [KEYDECK] * size) as cluster:
        lowest = clock_revision()
        cluster.start()
        raised = revision_of(cluster)
        assert lowest < raised < clock_revision()
        assert len(cluster.wait_equal(raised)) == 1
        resumed = rpc.WatchCreateRequest(key=b"key", start_revision=SAVED_REVISION + 20)
        watch = grpc_stubs.WatchStub(cluster[0].stubs()).Watch
        responses = watch(iter([rpc.WatchRequest(create_request=resumed)]), timeout=30)
        assert next(r for r in responses if r.canceled).compact_revision == raised
        for member in cluster.members:
            member.process.kill()
        cluster.start()
        assert revision_of(cluster) == raised
        check_equal_after_a_write(cluster)


@pytest.mark.parametrize("late_kind", [KEYDECK, ETCD])
def test_two_of_three_serve_and_the_third_gets_their_revision(
    snapshot, tmp_path, late_kind
) -> None:
    with restored(tmp_path, snapshot, "etcdutl", [KEYDECK, KEYDECK, late_kind]) as cluster:
        lowest = clock_revision()
        start(cluster[0], cluster[1])
        raised = revision_of(cluster)
        assert raised > lowest
        start(cluster[2])
        assert revision_of(cluster) == raised
        assert len(cluster.wait_equal(raised)) == 1
        check_equal_after_a_write(cluster)


def test_etcd_that_starts_first_follows_the_raise_and_can_lead(snapshot, tmp_path) -> None:
    with restored(tmp_path, snapshot, "etcdutl", [ETCD, KEYDECK, KEYDECK]) as cluster:
        lowest = clock_revision()
        cluster.start()
        assert revision_of(cluster) > lowest
        cluster.lead(cluster[0])
        check_equal_after_a_write(cluster)


@pytest.mark.parametrize("running", [2, 3])
def test_keydeck_in_the_minority_keeps_the_revision_and_says_so(
    snapshot, tmp_path, running
) -> None:
    with restored(tmp_path, snapshot, "etcdutl", [KEYDECK, ETCD, ETCD]) as cluster:
        start(*cluster.members[:running])
        assert revision_of(cluster) == SAVED_REVISION
        assert NOT_RAISED in cluster[0].process.log()
        check_equal_after_a_write(cluster)


@pytest.mark.parametrize(
    ("tool", "options", "flags", "revision"),
    [
        ("etcdutl", (), (KEEP,), SAVED_REVISION),
        ("kvutl", (KEEP,), (), SAVED_REVISION),
        ("etcdutl", ("--bump-revision=100", "--mark-compacted"), (), SAVED_REVISION + 100),
        ("kvutl", ("--bump-revision=1000000000", "--mark-compacted"), (), SAVED_REVISION + 10**9),
    ],
)
def test_chosen_revision_is_kept_also_at_later_starts(
    snapshot, tmp_path, tool, options, flags, revision
) -> None:
    with restored(tmp_path, snapshot, tool, [KEYDECK] * 2, *options) as cluster:
        for extra in (flags, ()):
            for member in cluster.members:
                member.process.kill()
                member.process.flags = (*FAST, *extra)
            cluster.start()
            assert revision_of(cluster) == revision


def test_directory_that_etcd_has_served_is_not_raised(snapshot, tmp_path) -> None:
    with restored(tmp_path, snapshot, "etcdutl", [ETCD]) as cluster:
        cluster.start()
        cluster[0].process.terminate()
        cluster[0].process.command = program(KEYDECK)
        cluster.start()
        assert revision_of(cluster) == SAVED_REVISION
        assert cluster[0].kv.Range(rpc.RangeRequest(key=b"key", revision=2)).kvs[0].value == b"1"


def test_snapshot_of_a_raised_cluster_is_raised_again(snapshot, tmp_path) -> None:
    """Its last record is the empty one of the first raise, as after --bump-revision."""
    with restored(tmp_path / "first", snapshot, "etcdutl", [KEYDECK]) as cluster:
        cluster.start()
        first = revision_of(cluster)
        with pytest.raises(grpc.RpcError, match="compacted"):
            cluster[0].kv.Compact(rpc.CompactionRequest(revision=first, physical=True))
        save(cluster[0].process, tmp_path / "raised.db")
    with restored(tmp_path / "second", tmp_path / "raised.db", "etcdutl", [KEYDECK]) as cluster:
        cluster.start()
        assert revision_of(cluster) > first
