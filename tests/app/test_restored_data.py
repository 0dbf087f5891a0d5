"""A restored directory is recognized, and has the same digest, whichever tool was used."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from kvserver.app.bootstrap import NewCluster, Recovered, recover
from kvserver.app.convert import Limits, NotConverted, from_etcd, to_etcd
from kvserver.app.recovery.restored_data import restored_digest
from kvserver.observability.logs import NULL_LOGGER
from kvserver.platform.clock import SystemClock
from kvserver.proto import internal_pb2
from kvserver.proto import rpc_pb2 as rpc
from kvserver.raft.types import Entry, EntryType, HardState
from kvserver.storage.datadir import DataDir, holds_etcd_database, prepare
from kvserver.storage.filesystem import RealFileSystem
from kvserver.tools.kvutl.main import run as kvutl
from tests.support.members.in_process import running
from tests.support.programs.etcd_binaries import etcd_release
from tests.support.storage.snapshots import PEER, etcdutl, restore_arguments, run_tool

pytestmark = pytest.mark.integration

KEEP = "--keep-revisions"
BUMP = ("--bump-revision=1000", "--mark-compacted")


@contextmanager
def opened(directory: Path) -> Iterator[Recovered]:
    fs = RealFileSystem(syncs=False)
    layout = DataDir.at(str(directory))
    lock = prepare(fs, layout)
    if holds_etcd_database(fs, layout):
        from_etcd(fs, layout, Limits(), SystemClock().monotonic)
    flags = NewCluster("default", (PEER,), "token")
    recovered = recover(fs, layout.snap, layout.wal, flags, 2**30, NULL_LOGGER)
    lock.release()
    with closing(recovered.wal), closing(recovered.backend):
        yield recovered


def digest_of(directory: Path) -> int:
    with opened(directory) as recovered:
        return restored_digest(recovered.raft_storage, recovered.backend)


def restored(snapshot: Path, directory: Path, *flags: str) -> Path:
    assert kvutl([*map(str, restore_arguments(snapshot, directory)), *flags]) == 0
    return directory


async def snapshot_of(member) -> bytes:
    chunks = [chunk.blob async for chunk in member.maintenance.Snapshot(rpc.SnapshotRequest())]
    return b"".join(chunks)


@pytest.fixture
async def snapshots(tmp_path: Path) -> list[Path]:
    """Snapshots of one member after each of several changes."""
    paths = []
    async with running(tmp_path / "source") as member:
        for call, request in (
            (member.kv.Put, rpc.PutRequest(key=b"a", value=b"1")),
            (member.kv.Put, rpc.PutRequest(key=b"b", value=b"2")),
            (member.kv.Compact, rpc.CompactionRequest(revision=3, physical=True)),
            (member.lease.LeaseGrant, rpc.LeaseGrantRequest(TTL=600)),
        ):
            await call(request)
            paths.append(tmp_path / f"{len(paths)}.db")
            paths[-1].write_bytes(await snapshot_of(member))
    return paths


async def test_digest_depends_only_on_the_restored_data(snapshots, tmp_path: Path) -> None:
    digests = [digest_of(restored(path, tmp_path / path.stem, KEEP)) for path in snapshots]
    assert len({0, *digests}) == 1 + len(snapshots)
    assert digest_of(restored(snapshots[0], tmp_path / "again", KEEP)) == digests[0]
    assert digest_of(restored(snapshots[0], tmp_path / "bumped", *BUMP)) not in (0, *digests)


async def test_digest_differs_for_records_whose_checksums_have_the_same_sum(tmp_path: Path) -> None:
    digests = set()
    for values in ("10", "01"):
        async with running(tmp_path / f"source-{values}") as member:
            for key, value in zip((b"/db/215/a", b"/db/30/b"), values, strict=True):
                await member.kv.Put(rpc.PutRequest(key=key, value=value.encode()))
            snapshot = tmp_path / f"{values}.db"
            snapshot.write_bytes(await snapshot_of(member))
        digests.add(digest_of(restored(snapshot, tmp_path / values, KEEP)))
    assert len(digests) == 2


async def test_founded_or_elected_member_has_no_digest(snapshots, tmp_path: Path) -> None:
    assert digest_of(tmp_path / "founded") == 0
    assert digest_of(tmp_path / "founded") == 0  # at its second start
    async with running(restored(snapshots[0], tmp_path / "elected", KEEP)):
        pass
    assert digest_of(tmp_path / "elected") == 0


@pytest.mark.parametrize("flags", [(), BUMP])
async def test_kvutl_and_etcdutl_give_the_same_digest(snapshots, tmp_path: Path, flags) -> None:
    arguments = restore_arguments(snapshots[-1], tmp_path / "etcdutl")
    assert run_tool([etcdutl(etcd_release()), *arguments, *flags]).returncode == 0
    by_kvutl = restored(snapshots[-1], tmp_path / "kvutl", *(flags or [KEEP]))
    assert digest_of(tmp_path / "etcdutl") == digest_of(by_kvutl) != 0


async def test_directory_is_converted_for_etcd_only_after_its_raise_is_applied(
    snapshots, tmp_path: Path
) -> None:
    directory = restored(snapshots[0], tmp_path / "stopped", KEEP)
    request = internal_pb2.InternalRaftRequest(ID=1, raise_revision={"revision": 5000})
    with opened(directory) as recovered:
        entry = Entry(2, 2, EntryType.NORMAL, request.SerializeToString())
        recovered.wal.save(HardState(2, recovered.member_id, 1), [entry])
    fs, layout = RealFileSystem(), DataDir.at(str(directory))
    with pytest.raises(NotConverted, match="start it and let it catch up"):
        to_etcd(fs, layout, Limits())
    async with running(directory) as member:
        assert (await member.kv.Range(rpc.RangeRequest(key=b"a"))).header.revision == 5000
    to_etcd(fs, layout, Limits())
    assert holds_etcd_database(fs, layout)
