"""While very many keys are deleted, the member answers other requests."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvserver.limits import WorkLimits
from kvserver.member.disk.worker_thread import WorkerThread
from kvserver.proto import rpc_pb2
from tests.support.members.fake_member import until
from tests.support.members.in_process import Member, running

pytestmark = pytest.mark.integration

KEYS = [b"k%04d" % number for number in range(2000)]
ALL = {"key": b"k", "range_end": b"l"}
DELETE = rpc_pb2.DeleteRangeRequest(**ALL)
LEASE = 5
GRANT = rpc_pb2.LeaseGrantRequest(ID=LEASE, TTL=600)
LIMITS = WorkLimits(delete_pause_seconds=3600, revision_step_events=1, watch_step_microseconds=1)


async def put_keys(member: Member) -> None:
    """Put all test keys at revision 2, attached to LEASE."""
    await member.lease.LeaseGrant(GRANT)
    puts = [rpc_pb2.PutRequest(key=key, value=b"v", lease=LEASE) for key in KEYS]
    ops = [rpc_pb2.RequestOp(request_put=put) for put in puts]
    await member.kv.Txn(rpc_pb2.TxnRequest(success=ops))


@pytest.mark.parametrize("is_revoke", [False, True])
async def test_requests_are_answered_while_many_keys_are_being_deleted(
    tmp_path: Path, is_revoke: bool
) -> None:
    async with running(tmp_path, LIMITS, max_txn_ops=len(KEYS)) as member:
        await put_keys(member)
        if is_revoke:
            await member.lease.LeaseRevoke(rpc_pb2.LeaseRevokeRequest(ID=LEASE))
            await member.lease.LeaseGrant(GRANT)
        else:
            assert (await member.kv.DeleteRange(DELETE)).deleted == len(KEYS)
        await member.kv.Put(rpc_pb2.PutRequest(key=KEYS[9], lease=LEASE))
        has_no_lease = rpc_pb2.Compare(key=KEYS[8], target=rpc_pb2.Compare.LEASE, lease=0)
        read = rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(**ALL))
        found = await member.kv.Txn(rpc_pb2.TxnRequest(compare=[has_no_lease], success=[read]))
        kvs = found.responses[0].response_range.kvs
        assert [(kv.key, kv.create_revision, kv.version) for kv in kvs] == [(KEYS[9], 4, 1)]
        assert (await member.kv.Range(rpc_pb2.RangeRequest(**ALL, revision=2))).count == len(KEYS)
        attached = rpc_pb2.LeaseTimeToLiveRequest(ID=LEASE, keys=True)
        assert (await member.lease.LeaseTimeToLive(attached)).keys == [KEYS[9]]
        assert pending(member) == len(KEYS) - 2


def pending(member: Member) -> int:
    return member.server._core.member.state.store.index.pending_count(b"", None)


async def test_deletion_of_many_keys_finishes_without_further_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.undo()
    async with running(tmp_path, max_txn_ops=len(KEYS)) as member:
        await put_keys(member)
        await member.kv.DeleteRange(DELETE)
        await until(lambda: not pending(member))


async def test_mass_deletion_waits_while_too_many_earlier_mass_deletions_are_unfinished(
    tmp_path: Path,
) -> None:
    limits = replace(LIMITS, long_deletes_max=1)
    async with running(tmp_path, limits, max_txn_ops=len(KEYS)) as member:
        await put_keys(member)
        await member.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(key=b"k", range_end=KEYS[800]))
        assert (await member.kv.DeleteRange(DELETE)).deleted == pending(member) == 1200


async def test_deletion_of_many_keys_returns_all_previous_values(tmp_path: Path) -> None:
    async with running(tmp_path, LIMITS, max_txn_ops=len(KEYS)) as member:
        await put_keys(member)
        deleted = await member.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(**ALL, prev_kv=True))
        assert (deleted.header.revision, deleted.deleted) == (3, len(KEYS))
        assert [(kv.key, kv.value) for kv in deleted.prev_kvs] == [(key, b"v") for key in KEYS]


async def test_watchers_receive_a_mass_deletion_even_if_its_revision_is_compacted_at_once(
    tmp_path: Path,
) -> None:
    key_range = {"key": KEYS[50], "range_end": KEYS[60]}
    wanted = [
        (rpc_pb2.WatchCreateRequest(**ALL), KEYS),
        (rpc_pb2.WatchCreateRequest(**key_range, prev_kv=True), KEYS[50:60]),
        (rpc_pb2.WatchCreateRequest(key=KEYS[7]), KEYS[7:8]),
        (rpc_pb2.WatchCreateRequest(**ALL, filters=[rpc_pb2.WatchCreateRequest.NODELETE]), []),
        (rpc_pb2.WatchCreateRequest(key=b"x", range_end=b"y"), []),
    ]
    async with running(tmp_path, LIMITS, max_txn_ops=len(KEYS)) as member:
        await put_keys(member)
        revision = 3

        async def begin(request: rpc_pb2.WatchCreateRequest) -> Any:
            stream = member.watch.Watch()
            await stream.write(rpc_pb2.WatchRequest(create_request=request))
            assert (await stream.read()).created
            return stream

        streams = [await begin(request) for request, _ in wanted]
        await member.kv.DeleteRange(DELETE)
        await member.kv.Put(rpc_pb2.PutRequest(key=b"z"))
        await member.kv.Compact(rpc_pb2.CompactionRequest(revision=revision + 1))
        for stream, (request, keys) in zip(streams, wanted, strict=True):
            if keys:
                response = await stream.read()
                assert [event.kv.key for event in response.events] == keys
                assert {event.kv.mod_revision for event in response.events} == {revision}
                had_values = {event.prev_kv.value for event in response.events}
                assert had_values == ({b"v"} if request.prev_kv else {b""})
            stream.cancel()


async def test_burst_of_deletions_and_a_compaction_cancel_no_watcher(tmp_path: Path) -> None:
    limits = replace(LIMITS, long_delete_keys=5)
    async with running(tmp_path, limits, max_txn_ops=len(KEYS)) as member:
        await put_keys(member)
        stream = member.watch.Watch()
        await stream.write(rpc_pb2.WatchRequest(create_request=ALL))
        assert (await stream.read()).created
        deletions = [
            rpc_pb2.DeleteRangeRequest(key=key, range_end=key[:-1] + b":") for key in KEYS[::10]
        ]
        await asyncio.gather(*map(member.kv.DeleteRange, deletions))
        await member.kv.Compact(rpc_pb2.CompactionRequest(revision=2 + len(deletions)))
        for _ in deletions:
            assert len((await stream.read()).events) == 10
        stream.cancel()


async def test_wal_thread_can_run_while_many_delete_events_are_sent_to_watchers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[WorkerThread] = []
    monkeypatch.setattr(WorkerThread, "yield_gil", lambda thread: calls.append(thread))
    async with running(tmp_path, LIMITS, max_txn_ops=len(KEYS)) as member:
        await put_keys(member)
        stream = member.watch.Watch()
        await stream.write(rpc_pb2.WatchRequest(create_request=ALL))
        assert (await stream.read()).created
        calls.clear()
        await member.kv.DeleteRange(DELETE)
        assert len((await stream.read()).events) == len(KEYS)
        assert len(calls) >= len(KEYS)
        stream.cancel()
