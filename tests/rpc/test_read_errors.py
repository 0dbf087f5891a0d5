"""An error while reading stored data ends only that watch or call, not the member."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvserver.limits import WORK_LIMITS
from kvserver.proto import election_pb2, rpc_pb2
from kvserver.storage.mvcc.hash_job import HashJob
from kvserver.storage.mvcc.store import Store
from kvserver.storage.mvcc.txn_response import TxnResponse
from kvserver.tools.kvutl.main import run
from tests.rpc.async_calls import put, until, watch
from tests.support import grpc_stubs
from tests.support.members.in_process import Member, running

pytestmark = pytest.mark.integration

EVERYTHING = {"key": b"\0", "range_end": b"\0"}


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[Member]:
    async with running(tmp_path / "data") as member:
        yield member


def damaged(*arguments: Any) -> Any:
    raise IndexError("damaged record")


def logged(member: Member) -> list[str]:
    return [line["msg"] for line in member.log.lines if "damaged record" in line.get("error", "")]


async def test_watches_work_after_a_restore_with_bumped_revisions(tmp_path: Path) -> None:
    async with running(tmp_path / "old") as member:
        bumped = await put(member, b"k") + 1000
        chunks = member.maintenance.Snapshot(rpc_pb2.SnapshotRequest())
        (tmp_path / "backup").write_bytes(b"".join([chunk.blob async for chunk in chunks]))
    restore = ["snapshot", "restore", str(tmp_path / "backup"), f"--data-dir={tmp_path / 'new'}"]
    assert run([*restore, "--bump-revision=1000", "--mark-compacted"]) == 0
    async with running(tmp_path / "new") as member:
        stream = await watch(member, {**EVERYTHING, "start_revision": bumped, "prev_kv": True})
        await put(member, b"next")
        assert await until(stream, b"next") == []
        request = rpc_pb2.RangeRequest(**EVERYTHING, keys_only=True, min_create_revision=1)
        assert [kv.key for kv in (await member.kv.Range(request)).kvs] == [b"k", b"next"]
    assert run(["check", str(tmp_path / "new")]) == 0


@pytest.mark.parametrize("reader", ["events_from", "kv_at"])
async def test_unreadable_history_cancels_only_the_watch_that_needs_it(
    member: Member, monkeypatch: pytest.MonkeyPatch, reader: str
) -> None:
    await put(member, b"k")
    revision = await put(member, b"k")
    monkeypatch.setattr(Store, reader, damaged)
    past = {"key": b"k", "start_revision": revision, "prev_kv": True}
    stream = await watch(member, {"key": b"other"}, past)
    ended = await stream.read()
    assert (ended.watch_id, ended.canceled, ended.compact_revision) == (1, True, 0)
    assert "can't be read" in ended.cancel_reason
    await put(member, b"k")
    await put(member, b"other")
    assert await until(stream, b"other") == []
    assert logged(member) == ["cancelling a watch that failed"]


@pytest.mark.parametrize("count", [1, 2, WORK_LIMITS.long_delete_keys + 1])
async def test_unreadable_previous_value_cancels_only_the_watch_that_needs_it(
    member: Member, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    await put(member, *[b"k%d" % number for number in range(count)])
    interval = {"key": b"k", "range_end": b"l"}
    stream = await watch(member, {"key": b"other"}, {**interval, "prev_kv": True})
    monkeypatch.setattr(Store, "kv_at", damaged)
    deleting = member.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(**interval))
    assert (await deleting).deleted == count
    await put(member, b"k")
    await put(member, b"other")
    assert [(r.watch_id, r.canceled) for r in await until(stream, b"other")] == [(1, True)]
    assert logged(member) == ["cancelling a watch that failed"]


async def test_election_observe_stream_fails_if_a_stored_event_cannot_be_read(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    await put(member, b"e/1")
    monkeypatch.setattr(
        "kvserver.watch.hub.WatchHub.start", lambda hub, w, _: hub._mark_unsynced(w, 1)
    )
    monkeypatch.setattr(Store, "events_from", damaged)
    election = grpc_stubs.ElectionStub(member.channel)
    observer = election.Observe(election_pb2.LeaderRequest(name=b"e"), timeout=60)
    assert (await observer.read()).kv.key == b"e/1"
    with pytest.raises(grpc.RpcError, match="can't be read"):
        await observer.read()
    await put(member, b"k")


@pytest.mark.parametrize("job", [HashJob, TxnResponse])
@pytest.mark.logs_exceptions
async def test_error_in_a_multi_step_read_fails_only_its_call(
    member: Member, monkeypatch: pytest.MonkeyPatch, job: type
) -> None:
    await put(member, *[b"k%d" % number for number in range(WORK_LIMITS.long_delete_keys + 1)])
    monkeypatch.setattr(job, "step", damaged)
    with pytest.raises(grpc.RpcError) as failure:
        if job is HashJob:
            await member.maintenance.HashKV(rpc_pb2.HashKVRequest(), timeout=60)
        else:
            request = rpc_pb2.DeleteRangeRequest(**EVERYTHING, prev_kv=True)
            await member.kv.DeleteRange(request, timeout=60)
    assert failure.value.code() == grpc.StatusCode.INTERNAL
    await member.kv.Put(rpc_pb2.PutRequest(key=b"k"), timeout=60)
    assert logged(member) == ["handler failed"]


@pytest.mark.logs_exceptions
async def test_error_in_a_deferred_read_fails_only_its_call(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvserver.raft.rawnode.RawNode.is_read_index_applied", lambda node: False)
    monkeypatch.setattr(Store, "get", damaged)
    with pytest.raises(grpc.RpcError) as failure:
        await member.kv.Range(rpc_pb2.RangeRequest(key=b"k"), timeout=60)
    assert failure.value.code() == grpc.StatusCode.INTERNAL
    await put(member, b"k")
    assert logged(member) == ["handler failed"]


async def test_damaged_record_of_who_made_each_change_does_not_stop_the_member(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as member:
        await put(member, b"k")
    authors = tmp_path / "member" / "authors"
    for name in ("copy.log", f"{2:020}.log", f"{2:020}.json"):
        (authors / name).write_bytes(b"\xff" * 21)
    async with running(tmp_path) as member:
        assert await put(member, b"k") == 3
