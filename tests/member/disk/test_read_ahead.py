"""A database that is larger than the memory: threads read records before the event loop does."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

from kvserver.member.disk import read_ahead
from kvserver.proto import rpc_pb2
from kvserver.storage.backend.api import RecordRange
from kvserver.storage.backend.read_ahead import ReadAheadJob
from tests.support.members.in_process import Member, running

pytestmark = pytest.mark.integration

KEYS = 1500
ALL = {"key": b"\0", "range_end": b"\0"}
REQUESTS: list[dict[str, Any]] = [
    {"key": b"k/0007"},
    {"key": b"missing"},
    {"key": b"k/0007", "revision": 9},
    {"key": b"k/0007", "keys_only": True},
    ALL,
    {**ALL, "limit": 700},
    {**ALL, "count_only": True},
    {**ALL, "revision": 800},
    {**ALL, "sort_target": rpc_pb2.RangeRequest.VALUE, "sort_order": 2, "limit": 3},
    {**ALL, "min_create_revision": 1400},
]


class Disk:
    """Fakes the kernel's count of major page faults and records the read-ahead jobs."""

    def __init__(self) -> None:
        self.is_read = False
        self.faults_per_check = read_ahead.FAULTS_MIN
        self.faults = 0
        self.checks = 0
        self.jobs: list[ReadAheadJob] = []

    def major_faults(self) -> int:
        self.checks += 1
        self.faults += self.faults_per_check * self.is_read
        return self.faults

    async def read(self, member: Member) -> None:
        """Report page faults from now on, and wait until read-ahead is active."""
        self.is_read = True
        storage = member.server._core.storage
        async with asyncio.timeout(60):
            while not storage.read_ahead.is_active:  # noqa: ASYNC110  # set by a timer
                await asyncio.sleep(0.01)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    found = Disk()
    run = ReadAheadJob.run

    def record_job(job: ReadAheadJob) -> None:
        found.jobs.append(job)
        run(job)

    monkeypatch.setattr(read_ahead, "major_faults", found.major_faults)
    monkeypatch.setattr(ReadAheadJob, "run", record_job)
    return found


async def answers(member: Member) -> list[object]:
    """Return the responses to all test requests, the range stream and the hash."""
    found: list[object] = list(
        await asyncio.gather(
            *(member.kv.Range(rpc_pb2.RangeRequest(**request)) for request in REQUESTS)
        )
    )
    parts = [part async for part in member.kv.RangeStream(rpc_pb2.RangeRequest(**ALL))]
    found.append([kv for part in parts for kv in part.range_response.kvs])
    found.append((await member.maintenance.HashKV(rpc_pb2.HashKVRequest())).hash)
    return found


async def test_prefetching_records_does_not_change_responses(tmp_path: Path, disk: Disk) -> None:
    async with running(tmp_path) as member:
        for number in range(KEYS):
            key, value = b"k/%04d" % number, b"v%d" % (number % 7)
            await member.kv.Put(rpc_pb2.PutRequest(key=key, value=value))
        await member.maintenance.Defragment(rpc_pb2.DefragmentRequest())  # flushes everything
        expected = await answers(member)
        assert not disk.jobs
        await disk.read(member)
        assert await answers(member) == expected
        assert any(isinstance(job.upcoming, RecordRange) for job in disk.jobs)
        read = {
            key
            for job in disk.jobs
            if not isinstance(job.upcoming, RecordRange)
            for key in job.upcoming
        }
        assert len(read) == KEYS


async def test_few_page_faults_do_not_activate_read_ahead(tmp_path: Path, disk: Disk) -> None:
    # A few faults usually come from loading the program itself.
    async with running(tmp_path) as member:
        disk.faults_per_check -= 1
        disk.is_read = True
        checks = disk.checks
        async with asyncio.timeout(60):
            while disk.checks < checks + 3:  # noqa: ASYNC110  # set by a timer
                await asyncio.sleep(0.01)
        assert not member.server._core.storage.read_ahead.is_active


async def test_compaction_and_defragmentation_work_while_read_ahead_is_active(
    tmp_path: Path, disk: Disk
) -> None:
    async with running(tmp_path) as member:
        await disk.read(member)
        for number in range(600):
            request = rpc_pb2.PutRequest(key=b"%d" % (number % 50), value=b"%d" % number)
            reply = await member.kv.Put(request)
        request = rpc_pb2.RangeRequest(**ALL)
        expected = (await member.kv.Range(request)).kvs
        compaction = rpc_pb2.CompactionRequest(revision=reply.header.revision, physical=True)
        defragmentation = rpc_pb2.DefragmentRequest()
        reads = [member.kv.Range(request) for _ in range(50)]
        await asyncio.gather(
            member.kv.Compact(compaction), member.maintenance.Defragment(defragmentation), *reads
        )
        for read in reads:
            assert (await read).kvs == expected
        assert disk.jobs


async def test_more_gets_than_lmdb_has_reader_slots_can_wait_for_the_disk_at_once(
    tmp_path: Path, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    delivered, run = threading.Event(), ReadAheadJob.run
    monkeypatch.setattr(ReadAheadJob, "run", lambda job: delivered.wait(60) and run(job))
    async with running(tmp_path) as member:
        await member.kv.Put(rpc_pb2.PutRequest(key=b"cold", value=b"v"))
        await member.maintenance.Defragment(rpc_pb2.DefragmentRequest())  # flushes everything
        await disk.read(member)
        environment = member.server._core.storage.backend._environment
        count = 2 * environment.lmdb.max_readers()
        gets = [member.kv.Range(rpc_pb2.RangeRequest(key=b"cold")) for _ in range(count)]
        try:
            async with asyncio.timeout(60):
                while environment.snapshots < count:  # noqa: ASYNC110  # one for each job
                    await asyncio.sleep(0.01)
        finally:
            delivered.set()
        assert [reply.kvs[0].value for reply in await asyncio.gather(*gets)] == [b"v"] * count
