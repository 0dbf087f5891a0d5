"""A member defragments its database when most of the file is free."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvserver.member.maintenance import auto_defrag
from kvserver.proto import rpc_pb2 as rpc
from tests.support.in_process import Member, running

VALUE_BYTES = 100_000


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auto_defrag, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(auto_defrag, "FREE_BYTES_MIN", 10 * VALUE_BYTES)


async def churn(member: Member, kept: int, freed: int) -> None:
    """Write values, and compact `freed` of them away once they are in the file."""
    for key in [b"freed"] * freed + [b"%d" % number for number in range(kept)]:
        await member.kv.Put(rpc.PutRequest(key=key, value=bytes(VALUE_BYTES)))
    written = (kept + freed) * VALUE_BYTES
    while (await member.maintenance.Status(rpc.StatusRequest())).dbSizeInUse < written:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    deleted = await member.kv.DeleteRange(rpc.DeleteRangeRequest(key=b"freed"))
    await member.kv.Compact(rpc.CompactionRequest(revision=deleted.header.revision, physical=True))


async def logs(member: Member, message: str) -> None:
    async with asyncio.timeout(60):
        while not member.log.find(message):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def defragmentations(member: Member) -> int:
    """Return how many have begun after several more checks."""
    for _ in range(10):
        await asyncio.sleep(auto_defrag.CHECK_SECONDS)
    return len(member.log.find("starting defragment"))


async def test_mostly_free_database_is_defragmented_but_not_again_at_once(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await churn(member, kept=2, freed=20)
        await logs(member, "finished defragment")
        assert (await member.maintenance.Status(rpc.StatusRequest())).dbSize < 4 * VALUE_BYTES
        assert (await member.kv.Range(rpc.RangeRequest(key=b"1"))).kvs[0].value
        await churn(member, kept=2, freed=20)
        assert await defragmentations(member) == 1


@pytest.mark.parametrize(
    ("kept", "freed", "is_enabled"), [(0, 5, True), (25, 15, True), (2, 20, False)]
)
async def test_no_defragmentation_with_little_free_space_or_if_it_is_turned_off(
    tmp_path: Path, kept: int, freed: int, is_enabled: bool
) -> None:
    async with running(tmp_path, auto_defrag=is_enabled) as member:
        await churn(member, kept, freed)
        assert await defragmentations(member) == 0


async def test_no_defragmentation_without_disk_space_for_the_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auto_defrag, "DISK_RESERVE_BYTES", 1 << 60)
    async with running(tmp_path) as member:
        await churn(member, kept=2, freed=20)
        await logs(member, "too little disk space for an automatic defragmentation")
        assert await defragmentations(member) == 0
