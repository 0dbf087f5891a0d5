"""A sole voter may be read while committed entries still wait to be applied; requests that need
those entries must not block the event loop."""

import asyncio
from pathlib import Path

import pytest

from kvserver.member.applying import apply_loop
from kvserver.platform import scheduler
from kvserver.proto import rpc_pb2
from tests.support.members.in_process import running

PUTS = 300
UNKNOWN_LEASE = 4711


@pytest.fixture
def one_entry_per_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "SLICE_SECONDS_MAX", 0.0)
    monkeypatch.setattr(apply_loop, "BATCH_SIZE", 1)


@pytest.mark.usefixtures("one_entry_per_slice")
async def test_lease_requests_wait_until_committed_entries_are_applied(tmp_path: Path) -> None:
    """An unknown lease may be granted by an entry that isn't applied yet (spec/lease.md K7, T3)."""
    async with running(tmp_path) as member:
        puts = [
            asyncio.ensure_future(member.kv.Put(rpc_pb2.PutRequest(key=b"%d" % number)))
            for number in range(PUTS)
        ]
        answers = []
        while not all(put.done() for put in puts):
            request = rpc_pb2.LeaseKeepAliveRequest(ID=UNKNOWN_LEASE)
            stream = member.lease.LeaseKeepAlive(iter([request]))
            answers.append(await stream.read())
            left = await member.lease.LeaseTimeToLive(
                rpc_pb2.LeaseTimeToLiveRequest(ID=UNKNOWN_LEASE)
            )
            assert left.TTL == -1
        await asyncio.gather(*puts)
        assert answers and all(answer.TTL == 0 for answer in answers)
