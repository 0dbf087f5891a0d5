"""Each Hash in progress takes one of LMDB's reader slots, which the member can't run without."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.hash_job import BackendHash
from tests.support.members.in_process import running

pytestmark = pytest.mark.integration

REQUESTS = 300
"""More requests than LMDB's 126 reader slots."""


async def test_more_concurrent_hash_requests_than_lmdb_reader_slots_all_succeed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as member:
        step = BackendHash.step
        method = member.server._services.clients.context.methods["/etcdserverpb.Maintenance/Hash"]

        def step_once_all_have_arrived(job: BackendHash) -> bool:
            if method.counters.messages_received >= REQUESTS:
                monkeypatch.setattr(BackendHash, "step", step)
            return False

        monkeypatch.setattr(BackendHash, "step", step_once_all_have_arrived)
        calls = [
            member.maintenance.Hash(rpc_pb2.HashRequest(), timeout=60) for _ in range(REQUESTS)
        ]
        assert all(reply.hash for reply in await asyncio.gather(*calls))
