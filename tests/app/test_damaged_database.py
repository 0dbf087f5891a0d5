"""A member whose database is damaged while it runs serves nothing wrong, and stops."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

from kvserver.errors import DamagedDatabase
from kvserver.member.disk.flush_thread import LoopPause
from kvserver.proto import rpc_pb2 as rpc
from tests.support.members.in_process import Member, running
from tests.support.members.servers import wait_until
from tests.support.storage.database_files import flip_bit

pytestmark = pytest.mark.integration

SECONDS_MAX = 60
ALL = {"key": b"\0", "range_end": b"\0"}


async def fill(member: Member, data_dir: Path) -> Path:
    """Write three keys to the database's file, and return its path."""
    for key in (b"a", b"b", b"c"):
        await member.kv.Put(rpc.PutRequest(key=key, value=b"value of " + key))
    await member.maintenance.Defragment(rpc.DefragmentRequest())  # flushes everything
    return data_dir / "member" / "snap" / "db"


async def stops(member: Member) -> None:
    with pytest.raises(DamagedDatabase):
        await asyncio.wait_for(member.server.wait(), SECONDS_MAX)


CALLS: dict[str, Callable[[Member], Awaitable[object]]] = {
    "get": lambda m: m.kv.Range(rpc.RangeRequest(key=b"b")),
    "range": lambda m: m.kv.Range(rpc.RangeRequest(**ALL)),
    "compare": lambda m: m.kv.Txn(rpc.TxnRequest(compare=[{"key": b"b", "target": "VALUE"}])),
    "put": lambda m: m.kv.Put(rpc.PutRequest(key=b"b", prev_kv=True)),
    "delete": lambda m: m.kv.DeleteRange(rpc.DeleteRangeRequest(**ALL, prev_kv=True)),
    "hash": lambda m: m.maintenance.Hash(rpc.HashRequest()),
    "hashkv": lambda m: m.maintenance.HashKV(rpc.HashKVRequest()),
    "backup": lambda m: m.maintenance.Snapshot(rpc.SnapshotRequest()).read(),
}


@pytest.mark.parametrize("call", CALLS)
async def test_call_that_reads_damage_is_unavailable_and_stops_the_member(
    tmp_path: Path, call: str
) -> None:
    async with running(tmp_path) as member:
        flip_bit(await fill(member, tmp_path), b"value of b")
        client = Member(member.server, member.log)  # its channel outlives the member
        answer = asyncio.ensure_future(CALLS[call](client))
        await stops(member)
    with pytest.raises(grpc.RpcError) as caught:
        await asyncio.wait_for(answer, SECONDS_MAX)
    await client.channel.close()
    assert caught.value.code() == grpc.StatusCode.UNAVAILABLE


async def test_damaged_member_lets_a_running_flush_end_before_it_closes_the_file(
    tmp_path: Path,
) -> None:
    """Closing waits for the flush's transaction, and the flush for the event loop."""

    def flush(pause: LoopPause) -> None:
        wait_until(lambda: member.log.find("closing etcd server"), SECONDS_MAX, "the stop")
        for _ in range(1000):
            with pause:
                pass
        is_closed.append(bool(member.log.find("closed etcd server")))

    is_closed: list[bool] = []
    async with running(tmp_path) as member:
        flip_bit(await fill(member, tmp_path), b"value of b")
        member.server._flush_thread.submit(SimpleNamespace(run=flush), lambda _: None)
        answer = CALLS["get"](member)
        await stops(member)
        answer.cancel()
    assert is_closed == [False]


async def test_watch_that_reads_damage_is_not_cancelled_so_that_its_client_resumes_elsewhere(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as member:
        flip_bit(await fill(member, tmp_path), b"value of b")
        client = Member(member.server, member.log)
        stream = client.watch.Watch(timeout=SECONDS_MAX)
        await stream.write(rpc.WatchRequest(create_request={**ALL, "start_revision": 1}))
        assert (await stream.read()).created
        await stops(member)
    with pytest.raises(grpc.RpcError) as caught:
        await stream.read()
    await client.channel.close()
    assert caught.value.code() == grpc.StatusCode.UNAVAILABLE


async def test_scrub_counts_its_passes_and_finds_damage_that_no_client_reads(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, scrub_interval=0.01) as member:
        path = await fill(member, tmp_path)
        async with asyncio.timeout(SECONDS_MAX):
            while True:
                _, text = await member.get("/metrics")
                # The first pass may end before any row is flushed.
                if len(re.findall("keydeck_scrub_(?:passes|rows)_total [1-9]", text)) == 2:
                    break
                await asyncio.sleep(0.05)
        flip_bit(path, b"value of b")
        await stops(member)
