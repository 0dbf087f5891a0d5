"""The log in memory stays within limits, also for a snapshot receiver (limits.py)."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from kvserver.limits import LOG_HELD_BYTES_MAX, LOG_HELD_ENTRY_BYTES, WorkLimits
from kvserver.member.disk.log_retention import may_keep_entries
from kvserver.proto import rpc_pb2 as rpc
from kvserver.raft.storage import MemoryStorage
from kvserver.raft.types import Entry, EntryType
from tests.support.members.in_process import running

pytestmark = pytest.mark.integration

HELD_BYTES = LOG_HELD_BYTES_MAX // 10


@pytest.fixture
def log() -> MemoryStorage:
    """A log of entries 1 to 20, of `HELD_BYTES` each, whose first 5 are compacted."""
    data = bytes(HELD_BYTES - LOG_HELD_ENTRY_BYTES)
    log = MemoryStorage(entries=[Entry(index, 1, EntryType.NORMAL, data) for index in range(1, 21)])
    del log.entries[:5]
    log.offset, log.offset_term = 5, 1
    return log


@pytest.mark.parametrize(
    ("database_bytes", "memory_bytes", "last_held"),
    [
        (0, 10**12, 15),
        (13 * HELD_BYTES, 10**12, 18),
        (10**12, 48 * HELD_BYTES, 17),
        (0, 512 * 1024 * 1024, 10),
        (10**12, 1, 5),
    ],
)
def test_log_held_during_a_transfer_grows_with_the_database_within_the_memory(
    log: MemoryStorage, database_bytes: int, memory_bytes: int, last_held: int
) -> None:
    held = [last for last in range(21) if may_keep_entries(log, last, database_bytes, memory_bytes)]
    assert held == [*range(last_held + 1)]


async def test_large_refused_writes_stay_neither_in_the_log_nor_come_back_at_a_restart(
    tmp_path: Path,
) -> None:
    limits = WorkLimits(log_bytes_per_entry=100)
    request = rpc.PutRequest(key=b"k", value=bytes(100_000), lease=1)
    async with running(tmp_path, limits, backend_batch_interval=0.001) as member:
        for _ in range(200):
            with pytest.raises(grpc.RpcError, match="lease not found"):
                await member.kv.Put(request)
            if len(member.log.find("compacted Raft logs")) >= 2:
                break
        assert member.server._core.member.node.storage.offset > 10
    async with running(tmp_path, limits) as member:
        assert member.server._core.member.node.storage.offset > 20
