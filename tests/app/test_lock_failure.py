"""A Lock call that fails leaves the lock free (spec/concurrency.md B5)."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import grpc
import pytest

from kvserver import errors
from kvserver.proto import rpc_pb2
from kvserver.proto.lock_pb2 import LockRequest
from kvserver.rpc.concurrency.local_client import LocalClient
from tests.support.grpc_stubs import LockStub
from tests.support.members.in_process import running

pytestmark = pytest.mark.integration


async def test_lock_is_released_if_the_read_after_waiting_for_it_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    range_ = LocalClient.range_

    async def unlock_then_fail(client: LocalClient, call: Any, read: rpc_pb2.RangeRequest) -> Any:
        if not read.serializable:
            raise errors.LeaderChanged
        await client.delete(call, held.key)
        return await range_(client, call, read)

    async with running(tmp_path) as member:
        locks, request = LockStub(member.channel), LockRequest(name=b"mutex")
        held = await locks.Lock(request)
        with monkeypatch.context() as patched:
            patched.setattr(LocalClient, "range_", unlock_then_fail)
            with pytest.raises(grpc.aio.AioRpcError, match="leader changed"):
                await locks.Lock(request)
        await locks.Lock(request, timeout=40)  # before the failed call's lease expires
