"""One address with a bad connection, which is dead or leads to another member than the others."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import grpc
import pytest

from kvserver.client import CallFailed, Code
from kvserver.client.stubs import CONNECTIONS_MAX, Pool
from kvserver.errors import NoLeader
from kvserver.proto import rpc_pb2

RESPONSES = {
    "Range": rpc_pb2.RangeResponse(kvs=[{"key": b"k"}]),
    "LeaseKeepAlive": rpc_pb2.LeaseKeepAliveResponse(TTL=600),
}


class Member(grpc.GenericRpcHandler):
    """A fake member, whose first connection has the `fault`."""

    def __init__(self) -> None:
        self.address = self.fault = self.token = ""
        self._peers: list[str] = []

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        answer = partial(self._answer, details.method.rpartition("/")[2])
        return grpc.unary_unary_rpc_method_handler(answer)

    def _answer(self, method: str, _: bytes, context: grpc.ServicerContext) -> bytes:
        self._peers.append(context.peer())
        if self.fault and context.peer() == self._peers[0]:
            if self.fault == "silence" and context.add_callback((ended := threading.Event()).set):
                ended.wait()
            context.abort(grpc.StatusCode.UNAVAILABLE, self.fault)
        if method == "Authenticate":
            return rpc_pb2.AuthenticateResponse(token=self.token).SerializeToString()
        if dict(context.invocation_metadata()).get("token", "") != self.token:
            context.abort(grpc.StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token")
        return RESPONSES[method].SerializeToString()


@pytest.fixture
def member() -> Iterator[Member]:
    with ThreadPoolExecutor(32) as threads:
        server = grpc.server(threads, [member := Member()])
        member.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        yield member
        server.stop(None).wait()


@pytest.mark.parametrize("others", [[], ["127.0.0.1:1"]])
def test_read_leaves_a_connection_without_a_leader(member: Member, connect, others) -> None:
    member.fault = NoLeader.message
    assert connect([member.address, *others]).get("k") is not None


@pytest.mark.parametrize("fault", ["silence", "etcdserver: request timed out"])
@pytest.mark.parametrize("first_call", ["get", "renew_lease"])
def test_sign_in_and_renewal_leave_a_bad_connection(
    member: Member, connect, fault: str, first_call: str, monkeypatch
) -> None:
    """The token expires when the connection of the first sign-in fails."""
    member.token = "first"
    etcd = connect(member.address, user="ada", password="pw")
    assert etcd.renew_lease(7).TTL == 600
    monkeypatch.setattr("kvserver.client.transport.RETRY_SECONDS", 0.1)
    member.token, member.fault = "second", fault
    if first_call == "get":
        assert etcd.get("k") is not None
    assert etcd.renew_lease(7).TTL == 600


def test_pool_is_bounded_and_returns_to_a_connection_that_was_only_slow() -> None:
    pool = Pool(lambda: SimpleNamespace(retired_at=-float("inf")))
    first, timeout = pool.current, CallFailed(Code.DEADLINE_EXCEEDED, "", "", was_sent=True)
    for _ in range(3):  # concurrent calls replace it once
        pool.record(first, timeout)
    assert len(pool.connections) == 2 and pool.current is not first
    for _ in range(20):
        pool.record(pool.current, timeout)
    pool.record(first)
    assert pool.current is first and len(pool.connections) == CONNECTIONS_MAX
