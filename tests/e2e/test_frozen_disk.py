"""A leader whose disk hangs, as during a volume snapshot (spec/cluster.md §4)."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from kvserver.client import Client
from kvserver.proto import changes_pb2
from tests.support.chaos.disks import DISK_BYTES, Disk
from tests.support.members.clusters import CALM, Cluster, cluster_of
from tests.support.members.servers import KEYDECK_COMMAND, wait_until
from tests.support.tiers import require_root
from tests.tools.cli.calling import call

pytestmark = pytest.mark.system("host")

TRANSFER = "transferring the leadership because the disk has stalled"


@contextmanager
def frozen(directory: Path) -> Iterator[None]:
    subprocess.run(["fsfreeze", "--freeze", directory], check=True)
    try:
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", directory], check=True)


@pytest.fixture
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[Path, Path]]:
    """A directory, and the mount point to freeze so that its file system or its device hangs."""
    require_root("mounts")
    with ExitStack() as stack:
        outer = stack.enter_context(closing(Disk(tmp_path / "outer", 2 * DISK_BYTES))).directory
        if request.param == "file system":
            yield outer, outer
            return
        inner = tmp_path / "inner"
        inner.mkdir()
        subprocess.run(["mkfs.ext4", "-q", outer / "image", f"{DISK_BYTES // 1024}k"], check=True)
        subprocess.run(["mount", "-o", "loop", outer / "image", inner], check=True)
        stack.callback(subprocess.run, ["umount", "--lazy", inner], check=True)
        yield inner, outer


@contextmanager
def cluster_led_by_first(directory: Path, data_dir: Path, wal_dir: Path) -> Iterator[Cluster]:
    with cluster_of(directory, *[KEYDECK_COMMAND] * 3, flags=CALM, starts=False) as cluster:
        process = cluster[0].process
        process.flags = (*process.flags, f"--data-dir={data_dir}", f"--wal-dir={wal_dir}")
        cluster.start()
        cluster.lead(cluster[0])
        yield cluster


@pytest.mark.parametrize(
    ("disk", "contents"),
    [
        ("file system", ["data", "wal"]),
        ("file system", ["data"]),  # the WAL thread also writes a file in the data directory
        ("device", ["data", "wal"]),
        ("device", ["wal"]),
    ],
    indirect=["disk"],
)
def test_leader_with_a_hanging_disk_hands_over_and_still_answers(
    tmp_path: Path, disk: tuple[Path, Path], contents: list[str]
) -> None:
    directory, mount_point = disk
    data_dir = (directory if "data" in contents else tmp_path) / "data"
    wal_dir = (directory if "wal" in contents else tmp_path) / "wal"
    with cluster_led_by_first(tmp_path, data_dir, wal_dir) as cluster:
        old, follower, _ = cluster.members
        revision = old.put(b"k", b"before")
        with frozen(mount_point):
            follower.put(b"k", b"frozen")
            wait_until(lambda: TRANSFER in old.process.log(), 60, "the leader hands over")
            assert cluster.leader() is not old
            follower.put(b"k", b"after")
            assert old.get(b"k", serializable=True) == b"before"
            wait_until(lambda: "the disk has stalled" in old.status().errors, 60, "Status says so")
        with Client(old.process.client_url, timeout_seconds=60) as client:
            request = changes_pb2.AuthorsRequest(revisions=[revision])
            (author,) = client.read(lambda stubs: stubs.changes.Authors, request).authors
        assert author.address


@pytest.mark.parametrize("disk", ["file system"], indirect=True)
def test_frozen_author_log_only_makes_blame_incomplete(
    tmp_path: Path, disk: tuple[Path, Path]
) -> None:
    directory, mount_point = disk
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 2, starts=False) as cluster:
        member = cluster[0].process.data_dir / "member"
        member.mkdir(parents=True)
        (member / "authors").symlink_to(directory)
        cluster.start()
        endpoints = f"--endpoints={cluster[1].process.client_url}"
        with frozen(mount_point):
            cluster[0].put(b"k", b"v")
            blame = call(endpoints, "blame", "k")
            assert blame.code == 0 and "didn't return its authors" in blame.err
            cluster[0].put(b"k", b"again")
        assert call(endpoints, "blame", "k").out.count("127.0.0.1") == 2
