"""A damaged member tells its own history from another one with the same IDs."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvserver.app.recovery.known_history import HistoryMismatch, KnownHistory
from kvserver.membership import Member as Listed
from kvserver.proto import rpc_pb2 as rpc
from kvserver.rafthttp.admission.facts import Facts, Stage
from kvserver.rafthttp.admission.rule import Own
from kvserver.rafthttp.http_client import HttpClient
from kvserver.storage.backend.intact_rows import scan_table
from kvserver.storage.datadir import DataDir
from kvserver.storage.directory_file import DirectoryRecord, read_directories
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.mvcc.revision import revision_key
from tests.support.members.in_process import Member, running
from tests.support.storage.database_files import flip_bit, lose_record, zero_page

pytestmark = pytest.mark.integration

PUBLISHED = Listed(1, ("http://m:2380",), "m", ("http://m:2379",))
DAMAGE: dict[str, Callable[[Path], None]] = {
    "none": lambda path: None,
    "bit": lambda path: flip_bit(path, b"value 20"),
    "page": lambda path: zero_page(path, b"value 20"),
}


async def write(member: Member, count: int, first: bytes = b"first") -> None:
    await member.kv.Put(rpc.PutRequest(key=b"stays", value=first))
    for number in range(count):
        value = b"value %d" % number + bytes(500)
        await member.kv.Put(rpc.PutRequest(key=b"k%d" % (number % 4), value=value))
        if number % 5 == 0:
            await member.kv.DeleteRange(rpc.DeleteRangeRequest(key=b"k0", range_end=b"k2"))


@asynccontextmanager
async def peer_and_history(
    base: Path, damage: Callable[[Path], None]
) -> AsyncIterator[tuple[Member, KnownHistory]]:
    """Yield an empty member, and what another one knows after `write(25)` and the damage."""
    async with running(base / "damaged") as member:
        await write(member, 25)
        await member.kv.Compact(rpc.CompactionRequest(revision=5))
    layout = DataDir.at(str(base / "damaged"))
    damage(Path(layout.database))
    async with running(base / "peer") as peer:
        yield peer, KnownHistory.read(RealFileSystem(), layout, scan_table)


async def compare(
    history: KnownHistory, peer: Member, own: Listed = PUBLISHED, ids: dict[int, int] | None = None
) -> tuple[int, int]:
    client = HttpClient(asyncio.get_running_loop())
    cluster_id = (await peer.maintenance.Status(rpc.StatusRequest())).header.cluster_id
    try:
        address = peer.log.find("serving peer traffic")[0]["address"]
        facts = Facts(1, cluster_id, Stage.MEMBER, DirectoryRecord(ids or {}))
        return await history.compare(client, f"http://{address}", Own(facts), own)
    finally:
        client.stop()


@pytest.mark.parametrize("damage", DAMAGE)
async def test_same_history_is_accepted_after_every_compaction(tmp_path: Path, damage: str) -> None:
    async with peer_and_history(tmp_path, DAMAGE[damage]) as (peer, history):
        await write(peer, 40)
        await peer.kv.Compact(rpc.CompactionRequest(revision=4, physical=True))  # flushes
        for revision in range(5, 45):
            await peer.kv.Compact(rpc.CompactionRequest(revision=revision))
            assert min(await compare(history, peer)) > 40 * 500
        with pytest.raises(HistoryMismatch, match="has never run"):
            await compare(history, peer, Listed(1, ("http://m:2380",)))


@pytest.mark.parametrize("damage", DAMAGE)
async def test_other_history_is_refused_even_if_it_is_longer(tmp_path: Path, damage: str) -> None:
    async with peer_and_history(tmp_path, DAMAGE[damage]) as (peer, history):
        with pytest.raises(HistoryMismatch, match="the other members' revision is 1,"):
            await compare(history, peer)
        await write(peer, 40, first=b"other")
        for revision in (6, 12):
            with pytest.raises(HistoryMismatch, match="the other members' keys differ"):
                await compare(history, peer)
            await peer.kv.Compact(rpc.CompactionRequest(revision=revision))


async def test_history_that_differs_only_after_the_damage_is_refused(tmp_path: Path) -> None:
    async with peer_and_history(tmp_path, DAMAGE["bit"]) as (peer, history):
        await write(peer, 22)
        for _ in range(20):
            await peer.kv.Put(rpc.PutRequest(key=b"other"))
        with pytest.raises(HistoryMismatch, match=f"keys differ at revision {history.revision}"):
            await compare(history, peer)


async def test_member_without_a_database_knows_the_commit_index_of_its_log(tmp_path: Path) -> None:
    async with peer_and_history(tmp_path, os.unlink) as (peer, history):
        await write(peer, 10)
        with pytest.raises(HistoryMismatch, match="the other members' raft index is"):
            await compare(history, peer)


async def test_cluster_that_was_founded_again_is_refused_even_with_equal_keys(
    tmp_path: Path,
) -> None:
    async with peer_and_history(tmp_path, os.unlink) as (peer, history):
        await write(peer, 40)
        old, new = (
            read_directories(RealFileSystem(), f"{tmp_path}/{n}/member").ids
            for n in ("damaged", "peer")
        )
        await compare(history, peer, ids=new)
        with pytest.raises(HistoryMismatch, match="founded again"):
            await compare(history, peer, ids=dict(zip(new, old.values(), strict=True)))


async def test_rows_that_are_lost_below_a_compaction_prove_no_other_history(tmp_path: Path) -> None:
    """Their numbers don't show where they are missing."""
    layout = DataDir.at(str(tmp_path))
    async with running(tmp_path) as member:
        for number in range(50):
            await member.kv.Put(rpc.PutRequest(key=b"%d" % number))
        await member.kv.Compact(rpc.CompactionRequest(revision=2, physical=True))  # flushes
        revision = (await member.kv.Put(rpc.PutRequest(key=b"49"))).header.revision
        await member.kv.Compact(rpc.CompactionRequest(revision=revision, physical=True))
    assert KnownHistory.read(RealFileSystem(), layout, scan_table).intact_revision == revision
    lose_record(layout.database, revision_key(12, 0))
    assert KnownHistory.read(RealFileSystem(), layout, scan_table).intact_revision < 12
