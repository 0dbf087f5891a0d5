"""A failpoint's `sleep` delays only the operation that triggers it, not the rest of the member."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvserver.platform import failpoints
from kvserver.proto import rpc_pb2
from tests.support.members.in_process import running

pytestmark = pytest.mark.integration

WAIT_SECONDS_MAX = 60
"""A timeout that only ends a test that hangs."""


@pytest.fixture(autouse=True)
def _disarmed() -> Iterator[None]:
    yield
    failpoints.disarm_all()


async def reached(name: str) -> None:
    async with asyncio.timeout(WAIT_SECONDS_MAX):
        while failpoints.handle_request("GET", f"/{name}/count", "") != (200, "1"):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("name", ["beforeApplyOneEntryNormal", "raftBeforeSave"])
async def test_delayed_write_does_not_delay_health_checks_and_reads(
    tmp_path: Path, name: str
) -> None:
    async with running(tmp_path) as member:
        await member.kv.Put(rpc_pb2.PutRequest(key=b"k", value=b"1"))
        failpoints.arm(name, '1*sleep("1h")')
        put = member.kv.Put(rpc_pb2.PutRequest(key=b"k", value=b"2"))
        await reached(name)
        assert await member.get("/livez") == (200, "ok\n")
        read = await member.kv.Range(rpc_pb2.RangeRequest(key=b"k", serializable=True))
        assert read.kvs[0].value == b"1"
        assert not put.done()
        put.cancel()


async def test_delayed_write_is_applied_after_the_delay(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        for name in ("beforeApplyOneEntryNormal", "raftBeforeSave"):
            failpoints.arm(name, 'sleep("1ms")')
        for value in (b"1", b"2", b"3"):
            await member.kv.Put(rpc_pb2.PutRequest(key=b"k", value=value))
        read = await member.kv.Range(rpc_pb2.RangeRequest(key=b"k"))
        assert (read.kvs[0].value, read.kvs[0].version) == (b"3", 3)


@pytest.mark.parametrize("name", ["walBeforeSync", "raftBeforeSave"])
async def test_single_member_serves_although_its_disk_is_slower_than_the_election_timeout(
    tmp_path: Path, name: str
) -> None:
    """The member waits for its vote to be on disk before it campaigns again."""
    failpoints.arm(name, 'sleep("100ms")')
    async with running(tmp_path, heartbeat_interval=10, election_timeout=100) as member:
        await member.kv.Put(rpc_pb2.PutRequest(key=b"k"), timeout=WAIT_SECONDS_MAX)


async def test_delayed_watch_response_does_not_delay_other_streams(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        create = rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=b"k"))
        streams = [member.watch.Watch() for _ in range(2)]
        for stream in streams:
            await stream.write(create)
            assert (await stream.read()).created
        failpoints.arm("beforeSendWatchResponse", '1*sleep("1h")')
        reads = {asyncio.ensure_future(stream.read()): stream for stream in streams}
        for value in (b"1", b"2"):
            await member.kv.Put(rpc_pb2.PutRequest(key=b"k", value=value))
        done, delayed = await asyncio.wait(reads, return_when=asyncio.FIRST_COMPLETED)
        (first,) = done
        assert first.result().events[0].kv.value == b"1"
        assert (await reads[first].read()).events[0].kv.value == b"2"
        assert [read.done() for read in delayed] == [False]
        for stream in streams:
            stream.cancel()


async def test_delayed_watch_stream_gets_every_event_eventually(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        stream = member.watch.Watch()
        create = rpc_pb2.WatchCreateRequest(key=b"k")
        await stream.write(rpc_pb2.WatchRequest(create_request=create))
        assert (await stream.read()).created
        failpoints.arm("beforeSendWatchResponse", 'sleep("20ms")')
        for _ in range(20):
            await member.kv.Put(rpc_pb2.PutRequest(key=b"k"))
        versions: list[int] = []
        async with asyncio.timeout(WAIT_SECONDS_MAX):
            while len(versions) < 20:
                versions += [event.kv.version for event in (await stream.read()).events]
        assert versions == list(range(1, 21))
        stream.cancel()
