"""Calls wait while the memory budget is used up, and then give their usual answers."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from kvserver.proto import election_pb2
from kvserver.proto import rpc_pb2 as rpc
from kvserver.transport.memory_share import Share
from tests.rpc.async_calls import watch
from tests.storage.mvcc.fakes import Compare, Delete, Put, Range, txn
from tests.support import grpc_stubs
from tests.support.clients.gateway_client import b64
from tests.support.members.in_process import Member, running

pytestmark = pytest.mark.integration

KEYS = [b"k/%02d" % number for number in range(40)]
VALUE = bytes(100_000)
ALL_KEYS: dict[str, Any] = {"key": b"k/", "range_end": b"k0"}


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[Member]:
    async with running(tmp_path, memory_budget_bytes=2 * 1024 * 1024) as member:
        for key in KEYS:
            await member.kv.Put(Put(key=key, value=VALUE))
        yield member


def shares(member: Member) -> list[Share]:
    return member.server._services.clients.context.memory.shares


@contextmanager
def budget_used_up(member: Member) -> Iterator[None]:
    limits = {share: share.limit_bytes for share in shares(member)}
    for share in limits:
        share.limit_bytes = 0
    yield
    for share, limit_bytes in limits.items():
        share.limit_bytes = limit_bytes


async def until_metric(member: Member, name: str, total: int) -> None:
    async with asyncio.timeout(60):
        while True:
            lines = (await member.get("/metrics"))[1].splitlines()
            found = [line for line in lines if line.startswith(f"keydeck_memory_budget_{name}{{")]
            if found and sum(float(line.split()[-1]) for line in found) == total:
                return


async def collected(stream: Any) -> list[bytes]:
    return [kv.key async for chunk in stream for kv in chunk.range_response.kvs]


async def past_events(member: Member) -> list[bytes]:
    stream = await watch(member, {**ALL_KEYS, "start_revision": 1})
    keys: list[bytes] = []
    while len(keys) < len(KEYS):
        keys += [event.kv.key for event in (await stream.read()).events]
    return keys


def observe(member: Member) -> Any:
    stub = grpc_stubs.ElectionStub(member.channel)
    return stub.Observe(election_pb2.LeaderRequest(name=b"k"))


CONFLICT = rpc.TxnRequest(
    compare=[Compare(key=KEYS[0], target="MOD", mod_revision=1)],
    success=[{"request_put": Put(key=KEYS[0], value=b"new")}],
    failure=[{"request_range": Range(key=KEYS[0])}],
)
JSON_GET = json.dumps({"key": b64(KEYS[0])}).encode()
READS: dict[str, Callable[[Member], Awaitable[Any]]] = {
    "get": lambda member: member.kv.Range(Range(key=KEYS[0])),
    "list": lambda member: member.kv.Range(Range(**ALL_KEYS)),
    "transaction": lambda member: member.kv.Txn(txn(Range(**ALL_KEYS), Range(key=KEYS[0]))),
    "failed update": lambda member: member.kv.Txn(CONFLICT),
    "stream": lambda member: collected(member.kv.RangeStream(Range(**ALL_KEYS))),
    "sorted stream": lambda member: collected(
        member.kv.RangeStream(Range(**ALL_KEYS, sort_target="VALUE"))
    ),
    "watch": past_events,
    "observer": lambda member: observe(member).read(),
    "gateway": lambda member: member.get("/v3/kv/range", "POST", body=JSON_GET),
}


@pytest.mark.parametrize("read", READS.values(), ids=READS)
async def test_large_reads_wait_and_then_give_their_usual_answer(
    member: Member, read: Callable[[Member], Awaitable[Any]]
) -> None:
    expected = await read(member)
    with budget_used_up(member):
        answers = asyncio.gather(*[read(member) for _ in range(5)])
        await until_metric(member, "waiting", 5)
    assert all(answer == expected for answer in await answers)
    await until_metric(member, "used_bytes", 0)


async def test_small_calls_renewals_and_small_events_do_not_wait(member: Member) -> None:
    with budget_used_up(member):
        large = [member.kv.Range(Range(**ALL_KEYS)), member.kv.Put(Put(key=b"a", value=VALUE))]
        await until_metric(member, "waiting", 2)
        events = await watch(member, {"key": b"small"})
        await member.lease.LeaseGrant(rpc.LeaseGrantRequest(ID=1, TTL=600))
        await member.kv.Put(Put(key=b"small", value=bytes(10_000), lease=1))
        assert (await events.read()).events
        assert (await member.kv.Range(Range(**ALL_KEYS, keys_only=True))).count == len(KEYS)
        renewals = member.lease.LeaseKeepAlive(iter([rpc.LeaseKeepAliveRequest(ID=1)]))
        assert (await renewals.read()).TTL == 600
    await asyncio.gather(*large)


async def test_waiting_response_of_a_write_survives_a_compaction(member: Member) -> None:
    with budget_used_up(member):
        deleted = member.kv.DeleteRange(Delete(**ALL_KEYS, prev_kv=True))
        await until_metric(member, "waiting", 1)
        revision = (await member.kv.Put(Put(key=b"later"))).header.revision
        await member.kv.Compact(rpc.CompactionRequest(revision=revision))
    assert [kv.key for kv in (await deleted).prev_kvs if kv.value == VALUE] == KEYS


async def test_waiting_range_lets_a_compaction_pass_and_runs_after_it(member: Member) -> None:
    old = (await member.kv.Put(Put(key=b"earlier"))).header.revision
    with budget_used_up(member):
        current = member.kv.Range(Range(**ALL_KEYS))
        past = member.kv.Range(Range(**ALL_KEYS, revision=old))
        await until_metric(member, "waiting", 2)
        revision = (await member.kv.Put(Put(key=KEYS[0], value=b"new"))).header.revision
        await member.kv.Compact(rpc.CompactionRequest(revision=revision, physical=True), timeout=60)
    assert await current == await member.kv.Range(Range(**ALL_KEYS))
    assert "has been compacted" in await past.details()
    await until_metric(member, "used_bytes", 0)


async def test_cancelled_calls_leave_the_queue_and_hold_up_no_compaction(member: Member) -> None:
    with budget_used_up(member):
        calls = [
            member.kv.Range(Range(**ALL_KEYS)),
            member.kv.Put(Put(key=b"a", value=VALUE)),
            member.kv.RangeStream(Range(**ALL_KEYS, sort_target="VALUE")),
            await watch(member, {**ALL_KEYS, "start_revision": 1}),
        ]
        await until_metric(member, "waiting", len(calls))
        for call in calls:
            call.cancel()
        await until_metric(member, "waiting", 0)
        revision = (await member.kv.Put(Put(key=b"later"))).header.revision
        await member.kv.Compact(rpc.CompactionRequest(revision=revision, physical=True), timeout=30)


async def test_watcher_and_observer_get_the_values_that_found_no_room(member: Member) -> None:
    observer = observe(member)
    await observer.read()
    watcher = await watch(member, {"key": KEYS[0]})
    with budget_used_up(member):
        for _ in range(3):
            await member.kv.Put(Put(key=KEYS[0], ignore_value=True))
    assert [(await observer.read()).kv.version for _ in range(3)] == [2, 3, 4]
    assert [(await watcher.read()).events[0].kv.version for _ in range(3)] == [2, 3, 4]


async def test_long_list_of_the_keys_of_a_lease_waits(member: Member) -> None:
    await member.lease.LeaseGrant(rpc.LeaseGrantRequest(ID=1, TTL=600))
    await member.kv.Txn(txn(*[Put(key=key * 200, lease=1) for key in KEYS]))
    with budget_used_up(member):
        call = member.lease.LeaseTimeToLive(rpc.LeaseTimeToLiveRequest(ID=1, keys=True))
        await until_metric(member, "waiting", 1)
    assert len((await call).keys) == len(KEYS)


async def test_keys_of_watchers_count_as_memory_of_their_connection(member: Member) -> None:
    """Compression makes long keys cheap to send."""
    (connection,) = member.server._services.clients.context.connections
    stream = await watch(member, *[{"key": VALUE}] * 10)
    assert connection.measure().request_bytes > 10 * len(VALUE)
    for watch_id in range(10):
        await stream.write(rpc.WatchRequest(cancel_request={"watch_id": watch_id}))
        await stream.read()
    assert connection.measure().request_bytes < len(VALUE)
