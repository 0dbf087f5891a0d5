"""A gRPC client and helpers for tests that share one member."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import grpc

from kvserver.platform import failpoints
from kvserver.proto import kv_pb2, rpc_pb2
from tests.support import grpc_stubs
from tests.support.members.servers import ServerProcess, wait_until

SECONDS_MAX = 60.0
"""The timeout for a test that hangs."""


class RpcClient:
    """A blocking client. It grants leases with the IDs of the spec's examples."""

    def __init__(self, server: ServerProcess) -> None:
        self.server = server
        self.channel = grpc.insecure_channel(server.endpoint)
        self.kv = grpc_stubs.KVStub(self.channel)
        self.lease = grpc_stubs.LeaseStub(self.channel)
        self.auth = grpc_stubs.AuthStub(self.channel)
        self.lock = grpc_stubs.LockStub(self.channel)
        self.election = grpc_stubs.ElectionStub(self.channel)

    def grant(self, *ids: int) -> None:
        for lease_id in ids:
            self.lease.LeaseGrant(rpc_pb2.LeaseGrantRequest(ID=lease_id, TTL=600))

    def revoke(self, lease_id: int) -> None:
        self.lease.LeaseRevoke(rpc_pb2.LeaseRevokeRequest(ID=lease_id))

    def kvs(self, prefix: bytes) -> dict[bytes, kv_pb2.KeyValue]:
        end = prefix[:-1] + bytes((prefix[-1] + 1,))
        response = self.kv.Range(rpc_pb2.RangeRequest(key=prefix, range_end=end))
        return {kv.key: kv for kv in response.kvs}

    def revision(self) -> int:
        return self.kv.Range(rpc_pb2.RangeRequest(key=b"?")).header.revision

    def until_there(self, key: bytes) -> None:
        prefix = key[: key.index(b"/") + 1]
        wait_until(lambda: key in self.kvs(prefix), SECONDS_MAX, f"{key!r} is there")

    def until_gone(self, key: bytes) -> None:
        prefix = key[: key.index(b"/") + 1]
        wait_until(lambda: key not in self.kvs(prefix), SECONDS_MAX, f"{key!r} is gone")


def refusal(call: Callable[[], Any]) -> tuple[grpc.StatusCode, str]:
    try:
        call()
    except grpc.RpcError as error:
        return error.code(), error.details()
    raise AssertionError("it was not refused")


@contextmanager
def slow_disk(seconds: float = 0.4) -> Iterator[None]:
    failpoints.arm("raftBeforeSave", f'sleep("{round(seconds * 1000)}ms")')
    try:
        yield
    finally:
        failpoints.disarm("raftBeforeSave")
