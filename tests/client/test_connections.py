"""One address with a bad connection, which is dead or leads to another member than the others."""

from __future__ import annotations

import asyncio
import io
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial, wraps
from types import SimpleNamespace

import anyio
import grpc
import pytest

from kvserver.client import AsyncClient, Compare, Endpoint, Unavailable
from kvserver.errors import NoLeader
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.validation import txn_is_serializable

pytestmark = pytest.mark.integration

RESPONSES = {
    "Range": rpc_pb2.RangeResponse(kvs=[{"key": b"k"}]),
    "LeaseKeepAlive": rpc_pb2.LeaseKeepAliveResponse(TTL=600),
}


class Member(grpc.GenericRpcHandler):
    """A fake member, whose first connection has the `fault`."""

    def __init__(self) -> None:
        self.address = self.fault = self.token = ""
        self.is_cut_off = False
        self.is_overloaded = False
        self._peers: list[str] = []

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        answer = partial(self._answer, details.method.rpartition("/")[2])
        return grpc.unary_unary_rpc_method_handler(answer)

    def _answer(self, method: str, request: bytes, context: grpc.ServicerContext) -> bytes:
        self._peers.append(context.peer())
        if self.fault and context.peer() == self._peers[0]:
            if self.fault == "silence" and context.add_callback((ended := threading.Event()).set):
                ended.wait()
            context.abort(grpc.StatusCode.UNAVAILABLE, self.fault)
        if self.is_overloaded:
            context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out")
        is_linearizable = method == "Txn" and not txn_is_serializable(
            rpc_pb2.TxnRequest.FromString(request)
        )
        if self.is_cut_off and (method == "Range" or is_linearizable):
            context.abort(grpc.StatusCode.UNAVAILABLE, NoLeader.message)
        if self.is_cut_off:
            return b""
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
    member: Member, connect, fault: str, first_call: str
) -> None:
    """The token expires when the connection of the first sign-in fails."""
    member.token = "first"
    etcd = connect(member.address, user="ada", password="pw")
    assert etcd.renew_lease(7).TTL == 600
    member.token, member.fault = "second", fault
    if first_call == "get":
        assert etcd.get("k") is not None
    assert etcd.renew_lease(7).TTL == 600


def test_renewal_uses_the_open_connection_while_no_other_can_be_opened(
    member: Member, connect, monkeypatch
) -> None:
    """That is the case while DNS is down."""
    etcd = connect(member.address, timeout_seconds=20)
    assert etcd.renew_lease(7).TTL == 600
    monkeypatch.setattr(Endpoint, "target", "127.0.0.1:1")
    member.is_overloaded = True
    with pytest.raises(Unavailable):
        etcd.with_options(timeout_seconds=0.8).renew_lease(7)
    member.is_overloaded = False
    assert [etcd.renew_lease(7).TTL for _ in range(3)] == [600] * 3


def test_interceptors_of_tracing_libraries_are_bypassed(
    member: Member, connect, monkeypatch
) -> None:
    for api in (grpc, grpc.aio):
        traced = wraps(api.insecure_channel)(lambda *_, **__: None)
        monkeypatch.setattr(api, "insecure_channel", traced)
    assert connect(member.address).get("k") is not None


async def test_snapshot_refuses_a_file_whose_writes_must_be_awaited(tmp_path) -> None:
    file = await anyio.open_file(tmp_path / "backup.db", "wb")
    async with file, AsyncClient("127.0.0.1:1", timeout_seconds=0.1) as etcd:
        with pytest.raises(TypeError, match="ordinary file"):
            await etcd.snapshot(file)


async def test_snapshot_cancelled_before_its_first_chunk_ends_its_stream(
    member: Member, monkeypatch
) -> None:
    has_started, may_return, is_cancelled = (threading.Event() for _ in range(3))

    def slow_download(*_: object) -> SimpleNamespace:
        has_started.set()
        may_return.wait(30)
        return SimpleNamespace(cancel=is_cancelled.set)

    monkeypatch.setattr("kvserver.client.admin_calls.SnapshotDownload", slow_download)
    async with AsyncClient([member.address, "127.0.0.1:1"]) as etcd:
        snapshot = asyncio.create_task(etcd.snapshot(io.BytesIO()))
        assert await asyncio.to_thread(has_started.wait, 30)
        snapshot.cancel()
        await asyncio.wait([snapshot])
        may_return.set()
        assert await asyncio.to_thread(is_cancelled.wait, 10)


def test_snapshot_is_not_taken_from_a_member_that_is_cut_off(member: Member, connect) -> None:
    member.is_cut_off = True
    with pytest.raises(Unavailable):
        connect([member.address, "127.0.0.1:1"], timeout_seconds=0.5).snapshot(io.BytesIO())
    with pytest.raises(Unavailable, match="allow_outdated"):
        connect(member.address, timeout_seconds=0.5).snapshot(io.BytesIO())


def test_comparison_is_not_answered_by_a_member_that_is_cut_off(member: Member, connect) -> None:
    member.is_cut_off = True
    with pytest.raises(Unavailable):
        connect(member.address, timeout_seconds=0.5).txn([Compare("k", "version", "=", 0)])


async def test_timeout_of_anyio_ends_a_call_with_its_own_error(member: Member) -> None:
    async with AsyncClient(member.address) as etcd:
        await etcd.get("k")
        member.fault = "silence"
        with pytest.raises(TimeoutError), anyio.fail_after(0.05):
            await etcd.get("k")
