"""A member defragments its database when most of the file is free, or when it is full."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from itertools import count, repeat
from pathlib import Path

import grpc
import pytest

from kvserver.limits import WorkLimits
from kvserver.proto import rpc_pb2 as rpc
from kvserver.storage.backend.defragment import DefragmentJob
from tests.support.members.in_process import Member, running

pytestmark = pytest.mark.integration

VALUE_BYTES = 100_000
QUOTA_BYTES = 4_000_000
LIMITS = WorkLimits(
    defrag_check_seconds=0.01,
    defrag_turn_seconds_min=0.01,
    defrag_bytes_per_second=10**12,
    defrag_free_bytes_min=10 * VALUE_BYTES,
)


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
        await asyncio.sleep(LIMITS.defrag_check_seconds)
    return len(member.log.find("starting defragment"))


async def test_mostly_free_database_is_defragmented_but_not_again_at_once(tmp_path: Path) -> None:
    async with running(tmp_path, LIMITS) as member:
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
    async with running(tmp_path, LIMITS, auto_defrag=is_enabled) as member:
        await churn(member, kept, freed)
        assert await defragmentations(member) == 0


async def test_no_defragmentation_without_disk_space_for_the_copy(tmp_path: Path) -> None:
    async with running(tmp_path, replace(LIMITS, defrag_reserve_bytes=1 << 60)) as member:
        await churn(member, kept=2, freed=20)
        await logs(member, "too little disk space for an automatic defragmentation")
        assert await defragmentations(member) == 0


async def test_changes_are_flushed_while_the_database_is_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy makes no progress until a later put is in the file."""
    async with running(tmp_path, LIMITS, auto_defrag=False) as member:
        await churn(member, kept=10, freed=1)
        before = (await member.maintenance.Status(rpc.StatusRequest())).dbSizeInUse
        with monkeypatch.context() as patch:
            patch.setattr(DefragmentJob, "run", lambda job, pause: None)
            calls = [member.maintenance.Defragment(rpc.DefragmentRequest())]
            await logs(member, "starting defragment")
            await member.kv.Put(rpc.PutRequest(key=b"later", value=bytes(VALUE_BYTES)))
            async with asyncio.timeout(60):
                while (await member.maintenance.Status(rpc.StatusRequest())).dbSizeInUse <= before:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            assert not member.log.find("finished defragment")
        await asyncio.gather(*calls)
        assert (await member.kv.Range(rpc.RangeRequest(key=b"later"))).kvs[0].value


async def fill(member: Member, keys: Iterable[bytes], size: int = VALUE_BYTES) -> int:
    """Put values until one is refused and the alarm is active; return the revision. An alarm for
    unflushed writes that fit into free pages ends at once, so the puts then continue."""
    async with asyncio.timeout(60):
        while not await has_alarm(member):
            with pytest.raises(grpc.RpcError, match="database space exceeded"):
                for key in keys:
                    await member.kv.Put(rpc.PutRequest(key=key, value=bytes(size)))
    return (await member.maintenance.Status(rpc.StatusRequest())).header.revision


async def has_alarm(member: Member) -> bool:
    return bool((await member.maintenance.Alarm(rpc.AlarmRequest())).alarms)


async def test_full_member_takes_writes_again_after_each_compaction(tmp_path: Path) -> None:
    async with running(tmp_path, LIMITS, quota_backend_bytes=QUOTA_BYTES) as member:
        for _ in range(10):
            revision = await fill(member, repeat(b"key"))
            await member.kv.Compact(rpc.CompactionRequest(revision=revision))
            async with asyncio.timeout(60):
                while await has_alarm(member):  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
        assert member.log.find("clearing the NOSPACE alarm, because there is room again")


async def test_alarm_of_a_client_stays_after_the_member_has_cleared_its_own(tmp_path: Path) -> None:
    async with running(tmp_path, LIMITS, quota_backend_bytes=QUOTA_BYTES) as member:
        revision = await fill(member, repeat(b"key"))
        [alarm] = (await member.maintenance.Alarm(rpc.AlarmRequest())).alarms
        await member.kv.Compact(rpc.CompactionRequest(revision=revision))
        async with asyncio.timeout(60):
            while await has_alarm(member):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        await defragmentations(member)
        request = rpc.AlarmRequest(action="ACTIVATE", memberID=alarm.memberID, alarm="NOSPACE")
        await member.maintenance.Alarm(request)
        await defragmentations(member)
        assert await has_alarm(member)


@pytest.mark.parametrize("size", [VALUE_BYTES, 1_400_000])
async def test_alarm_stays_while_the_live_data_does_not_fit(tmp_path: Path, size: int) -> None:
    async with running(tmp_path, LIMITS, quota_backend_bytes=QUOTA_BYTES) as member:
        revision = await fill(member, (b"%d" % number for number in count()), size)
        await member.kv.Compact(rpc.CompactionRequest(revision=revision, physical=True))
        await logs(member, "finished defragment")
        assert await defragmentations(member) == 1
        assert await has_alarm(member)


async def test_full_member_recovers_although_no_whole_page_is_free(tmp_path: Path) -> None:
    async with running(tmp_path, LIMITS, quota_backend_bytes=QUOTA_BYTES) as member:
        with pytest.raises(grpc.RpcError, match="database space exceeded"):
            for number in count():
                keys = [b"%d/%d" % (n, number) if n % 3 == 0 else b"%d" % n for n in range(120)]
                puts = [{"request_put": {"key": key, "value": bytes(400)}} for key in keys]
                revision = (await member.kv.Txn(rpc.TxnRequest(success=puts))).header.revision
        await member.kv.Compact(rpc.CompactionRequest(revision=revision))
        await logs(member, "clearing the NOSPACE alarm, because there is room again")


@pytest.mark.parametrize("is_enabled", [True, False])
async def test_alarm_from_before_a_restart_is_cleared_if_the_quota_was_raised(
    tmp_path: Path, is_enabled: bool
) -> None:
    async with running(tmp_path, LIMITS, quota_backend_bytes=QUOTA_BYTES) as member:
        await fill(member, repeat(b"key"))
    async with running(tmp_path, LIMITS, auto_defrag=is_enabled) as member:
        if is_enabled:
            await logs(member, "clearing the NOSPACE alarm, because there is room again")
        assert await defragmentations(member) == 0
        assert await has_alarm(member) is not is_enabled


EARLY = {"quota_backend_bytes": QUOTA_BYTES, "auto_compaction_retention_min": 1.0}
SHORTENED = "shortened the history, because the database nears its quota"


async def test_early_compaction_that_frees_too_little_is_followed_by_one_copy(tmp_path) -> None:
    async with running(tmp_path, LIMITS, **EARLY) as member:
        await member.kv.Put(rpc.PutRequest(key=b"old"))
        for _ in range(15):  # only history that is older than the minimum can be compacted
            await asyncio.sleep(EARLY["auto_compaction_retention_min"] / 10)
        for number in range(26):
            await member.kv.Put(rpc.PutRequest(key=b"%d" % number, value=bytes(VALUE_BYTES)))
        await logs(member, SHORTENED)
        await logs(member, "finished defragment")
        for revision in range(25, 28):
            await member.kv.Compact(rpc.CompactionRequest(revision=revision, physical=True))
            assert await defragmentations(member) == 1
        with pytest.raises(grpc.RpcError, match="database space exceeded"):
            for number in range(26, 50):
                await member.kv.Put(rpc.PutRequest(key=b"%d" % number, value=bytes(VALUE_BYTES)))
