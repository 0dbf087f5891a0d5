"""Transactions whose compares, deletions or responses take many steps, and refused ones."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvserver.client import CallFailed
from kvserver.errors import ResponseTooLarge, TxnTooCostly
from kvserver.limits import REQUEST_BYTES_MAX, WORK_LIMITS, WorkLimits
from kvserver.proto import rpc_pb2 as rpc
from kvserver.storage.mvcc.range_cursor import Cursor
from kvserver.storage.mvcc.txn import Choice, execute
from kvserver.storage.mvcc.txn_cost import check_txn_cost
from kvserver.storage.mvcc.txn_repeats import branches_that_may_repeat
from kvserver.storage.mvcc.txn_response import txn_response
from kvserver.transport import StreamingCall
from tests.rpc.async_calls import put, until, watch
from tests.storage.mvcc.fakes import Compare, Delete, MemoryStore, Put, Range, txn
from tests.support.members.in_process import Member, running

pytestmark = pytest.mark.integration

KEYS = [b"k%04d" % number for number in range(3000)]
ALL_KEYS: dict[str, Any] = {"key": b"k", "range_end": b"l"}


@pytest.fixture
def limits() -> WorkLimits:
    return WORK_LIMITS


@pytest.fixture
async def member(limits: WorkLimits, tmp_path: Path) -> AsyncIterator[Member]:
    async with running(tmp_path / "data", limits, memory_budget_bytes=8 * 1024 * 1024) as member:
        yield member


@pytest.mark.parametrize("limits", [WorkLimits(repeated_response_bytes_max=500_000)])
async def test_response_may_have_all_data_but_not_repeat_much_of_it(member: Member) -> None:
    for key in KEYS[:6]:
        await member.kv.Put(Put(key=key, value=bytes(200_000)))
    halves = Range(key=b"k", range_end=KEYS[3]), Range(key=KEYS[3], range_end=b"l")
    response = await member.kv.Txn(txn(Put(key=b"a"), txn(*halves), Range(key=KEYS[0])))
    nested = response.responses[1].response_txn.responses
    assert [kv.key for op in nested for kv in op.response_range.kvs] == KEYS[:6]

    with pytest.raises(grpc.RpcError, match=ResponseTooLarge.message) as failure:
        await member.kv.Txn(txn(*halves, *halves, Put(key=b"b")))
    assert (await member.kv.Range(Range(key=b"b"))).count == 0
    assert not CallFailed.from_rpc(failure.value, "", is_write=True).is_outcome_unknown


LARGE = Put(key=b"large", value=bytes(200_000))
GET = Range(key=b"large")
PAID = Put(key=b"paid")
REPEATING = {
    "reads": txn(PAID, *[GET] * 4),
    "only reads": txn(*[GET] * 4),
    "nested reads": txn(PAID, GET, txn(GET, txn(GET, GET))),
    "the other branch": rpc.TxnRequest(
        compare=[Compare(key=b"large", version=9)], failure=txn(PAID, *[GET] * 4).success
    ),
    "its own put": txn(PAID, Put(key=b"new", value=LARGE.value), *[Range(key=b"new")] * 4),
    "previous values": txn(PAID, *[GET] * 3, Delete(key=b"large", prev_kv=True)),
    "an old revision": txn(PAID, *[Range(key=b"deleted", revision=3)] * 4),
}
FITTING = {
    "up to the limit": txn(PAID, *[GET] * 3),
    "the same reads in both branches": rpc.TxnRequest(
        success=txn(PAID, *[GET] * 3).success, failure=txn(*[GET] * 3).success
    ),
    "keys and counts": txn(
        PAID, *[Range(key=b"large", keys_only=True), Range(key=b"large", count_only=True)] * 9
    ),
    "a deleted key": txn(PAID, *[Range(key=b"deleted")] * 9),
}


@pytest.mark.parametrize("limits", [WorkLimits(repeated_response_bytes_max=500_000)])
@pytest.mark.parametrize("name", REPEATING | FITTING)
async def test_transaction_that_repeats_data_writes_only_if_it_is_answered(
    member: Member, name: str
) -> None:
    await member.kv.Put(LARGE)
    await member.kv.Put(Put(key=b"deleted", value=LARGE.value))
    await member.kv.DeleteRange(Delete(key=b"deleted"))
    if name in FITTING:
        await member.kv.Txn(FITTING[name])
    else:
        with pytest.raises(grpc.RpcError, match=ResponseTooLarge.message):
            await member.kv.Txn(REPEATING[name])
    assert (await member.kv.Range(Range(key=b"paid"))).count == (name in FITTING)


@pytest.mark.parametrize("limits", [WorkLimits(repeated_response_bytes_max=500_000)])
async def test_response_that_has_grown_since_it_was_measured_is_never_a_refusal(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Skipping the measurement is like measuring just before another client stores the value."""
    monkeypatch.setattr("kvserver.rpc.services.kv.branches_that_may_repeat", lambda *_: [])
    await member.kv.Put(LARGE)
    assert len((await member.kv.Txn(txn(PAID, *[GET] * 5))).responses) == 6
    with pytest.raises(grpc.RpcError) as failure:
        await member.kv.Txn(txn(PAID, *[GET] * 9))
    assert CallFailed.from_rpc(failure.value, "", is_write=True).is_outcome_unknown


@pytest.mark.parametrize(
    ("request_", "is_measured"),
    [
        (txn(GET, Put(key=b"large", prev_kv=True), GET), False),
        (txn(PAID, Range(key=b"k1"), Range(**ALL_KEYS, limit=1)), False),  # as a lock does
        (txn(PAID, *[Range(key=key) for key in KEYS[:127]]), False),
        (txn(PAID, *[GET] * 43), True),
    ],
)
def test_only_a_transaction_that_could_exceed_the_limit_is_measured(request_, is_measured) -> None:
    store = MemoryStore().store
    assert bool(branches_that_may_repeat(store, request_, REQUEST_BYTES_MAX)) == is_measured


async def test_reads_that_hold_too_much_together_start_again_at_their_revision(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    restart, restarted = Cursor.restart, set[type]()
    monkeypatch.setattr(Cursor, "restart", lambda c: (restarted.add(type(c)), restart(c)))
    for first in range(0, 200, 20):
        await member.kv.Txn(txn(*[Put(key=k, value=bytes(50_000)) for k in KEYS[first:][:20]]))
    calls = []
    for key in KEYS[:4]:
        calls.append(member.kv.Range(Range(**ALL_KEYS)))
        calls.append(member.kv.Txn(txn(Range(**ALL_KEYS), Delete(key=key))))
    for response in await asyncio.gather(*calls):
        read = (
            response
            if isinstance(response, rpc.RangeResponse)
            else response.responses[0].response_range
        )
        assert len(read.kvs) == read.count == 200 - (read.header.revision - 11)
    assert restarted


async def test_writes_wait_for_the_compares_before_them_and_reads_do_not(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    revision = await put(member, *KEYS)
    step, is_paused, may_end = Choice.step, asyncio.Event(), asyncio.Event()

    def held_step(choice: Choice) -> bool:
        is_paused.set()
        return may_end.is_set() and step(choice)

    monkeypatch.setattr(Choice, "step", held_step)
    are_empty = [Compare(**ALL_KEYS, target="VALUE", value=b"")]
    first = member.kv.Txn(txn(Put(key=b"a"), compare=are_empty))
    await is_paused.wait()
    second = member.kv.Put(Put(key=KEYS[-1], value=b"changed"))
    while len(member.server._core.member.apply_loop.queue) < 2:
        read = await member.kv.Range(Range(key=b"a", serializable=True))
        assert read.header.revision == revision
    may_end.set()
    assert (await first).succeeded
    assert [(await call).header.revision for call in (first, second)] == [
        revision + 1,
        revision + 2,
    ]


async def test_watchers_get_a_long_deletion_with_the_other_changes_of_its_transaction(
    member: Member,
) -> None:
    await put(member, *KEYS)
    everything = {"key": b"a", "range_end": b"z"}
    stream = await watch(
        member,
        everything,
        {**everything, "filters": ["NODELETE"]},
        {"key": b"a", "filters": ["NOPUT"]},
        {"key": b"z"},
    )
    later, earlier = Delete(key=KEYS[2000], range_end=b"l"), Delete(**ALL_KEYS)
    await member.kv.Txn(txn(Put(key=b"b"), later, Put(key=b"a"), Delete(key=KEYS[5]), earlier))
    await put(member, b"z")
    found = {r.watch_id: [event.kv.key for event in r.events] for r in await until(stream, b"z")}
    in_order = [b"b", *KEYS[2000:], b"a", KEYS[5], *KEYS[:5], *KEYS[6:2000]]
    assert found == {0: in_order, 1: [b"b", b"a"]}


@pytest.mark.parametrize("target", ["KEY", "MOD"])
async def test_range_stream_fails_when_a_snapshot_replaces_the_store(
    member: Member, target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def replace_store(stream: StreamingCall) -> None:
        member.server._core.member.sliced_reads.store_generation += 1

    await put(member, *KEYS[:50])
    monkeypatch.setattr(StreamingCall, "drain", replace_store)
    with pytest.raises(grpc.aio.AioRpcError, match="leader changed"):
        async for _ in member.kv.RangeStream(Range(**ALL_KEYS, sort_target=target)):
            pass


@pytest.mark.parametrize(
    "request_",
    [
        txn(compare=[Compare(**ALL_KEYS, target="VALUE", result="NOT_EQUAL")]),
        txn(Range(**ALL_KEYS, keys_only=True, sort_order="DESCEND")),
        txn(Range(**ALL_KEYS, sort_target="CREATE", limit=1)),
    ],
)
def test_unfinished_read_keeps_no_records_that_it_has_only_examined(
    request_: rpc.TxnRequest,
) -> None:
    kv_store = MemoryStore()
    kv_store.txn(*[Put(key=key, value=bytes(1_000_000)) for key in KEYS[:10]])
    store = kv_store.store
    records = [store.record(store.index.revision(key)) for key in KEYS[:10]]
    references = list(map(sys.getrefcount, records))
    choice = Choice(store, request_)
    cursor: Cursor = choice
    if choice.step():
        execute(store, choice)
        cursor = txn_response(store, choice)
        assert not cursor.step()
    assert list(map(sys.getrefcount, records)) == references


def guarded_puts(count: int, guard: rpc.Compare) -> rpc.TxnRequest:
    return txn(*[txn(Put(key=b"a%d" % number), compare=[guard]) for number in range(count)])


async def test_transactions_that_visit_the_same_keys_many_times_are_served(member: Member) -> None:
    await put(member, *KEYS)
    unchanged = Compare(**ALL_KEYS, target="MOD", result="LESS", mod_revision=10**6)
    for request in (
        guarded_puts(127, Compare(key=KEYS[0], target="VALUE", value=b"")),
        guarded_puts(127, unchanged),
        txn(*[Range(key=key, range_end=b"l", limit=1, sort_order="ASCEND") for key in KEYS[:128]]),
        txn(Put(key=b"a"), *[Range(**ALL_KEYS, count_only=True, revision=2)] * 127),
        txn(*[txn(*[Put(key=b"%d/%d" % (group, n)) for n in range(64)]) for group in range(64)]),
        txn(*[Delete(**ALL_KEYS)] * 128),
    ):
        assert len((await member.kv.Txn(request)).responses) == len(request.success)


def copies(keys: list[bytes]) -> rpc.TxnRequest:
    return txn(*[Put(key=key, ignore_value=True) for key in keys])


@pytest.mark.parametrize(
    ("build", "count_max", "advice"),
    [
        (lambda count: txn(compare=[Compare(**ALL_KEYS)] * count), 1670, "each range only once"),
        (lambda count: txn(*[Delete(**ALL_KEYS)] * count), 1024, "raise --max-txn-ops"),
        (lambda count: copies(KEYS[:count]), 256, "raise --max-txn-ops"),
        (lambda count: copies([b"large%d" % n for n in range(count)]), 33, "bytes; split it"),
    ],
)
def test_transaction_is_accepted_up_to_a_limit_and_refused_with_advice_above_it(
    build: Callable[[int], rpc.TxnRequest], count_max: int, advice: str
) -> None:
    kv_store = MemoryStore()
    kv_store.txn(*[Put(key=key) for key in KEYS])
    kv_store.txn(*[Put(key=b"large%d" % n, value=bytes(1_000_000)) for n in range(34)])
    check_txn_cost(kv_store.store, build(count_max), 128)
    with pytest.raises(TxnTooCostly, match=advice):
        check_txn_cost(kv_store.store, build(count_max + 1), 128)
