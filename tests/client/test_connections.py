"""One address with a bad connection, which is dead or leads to another member than the others."""

from __future__ import annotations

import asyncio
import io
import math
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial, wraps
from types import SimpleNamespace

import anyio
import grpc
import pytest

from kvserver.client import AsyncClient, CallFailed, Client, Code, Compare, Endpoint, Unavailable
from kvserver.client.errors import NO_CONNECTION
from kvserver.client.stubs import Pool, Stubs
from kvserver.errors import NoLeader
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.validation import txn_is_serializable
from tests.support.members.servers import wait_until

TIMEOUT = CallFailed(Code.DEADLINE_EXCEEDED, "", "", was_sent=True)
REFUSED = CallFailed(Code.UNAVAILABLE, NO_CONNECTION, "", was_sent=True)
RESPONSES = {
    "Range": rpc_pb2.RangeResponse(kvs=[{"key": b"k"}]),
    "LeaseKeepAlive": rpc_pb2.LeaseKeepAliveResponse(TTL=600),
}


class Member(grpc.GenericRpcHandler):
    """A fake member, whose first connection has the `fault`."""

    def __init__(self) -> None:
        self.address = self.fault = self.token = ""
        self.is_cut_off = False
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


def test_renewal_uses_the_open_connection_while_no_other_can_be_opened(
    member: Member, connect, monkeypatch
) -> None:
    """That is the case while DNS is down."""
    etcd = connect(member.address, timeout_seconds=20)
    assert etcd.get("k") is not None
    monkeypatch.setattr(Endpoint, "target", "127.0.0.1:1")
    assert [etcd.renew_lease(7).TTL for _ in range(3)] == [600] * 3


def test_interceptors_of_tracing_libraries_are_bypassed(
    member: Member, connect, monkeypatch
) -> None:
    for api in (grpc, grpc.aio):
        traced = wraps(api.insecure_channel)(lambda *_, **__: None)
        monkeypatch.setattr(api, "insecure_channel", traced)
    assert connect(member.address).get("k") is not None


@pytest.mark.parametrize(("method", "argument"), [("get", "k"), ("renew_lease", 7)])
@pytest.mark.parametrize(
    ("seconds", "chosen"),
    [([math.inf, math.inf, 1], 2), ([0.7, 0.01, 0.01], 1), ([0.3, 0.2, math.inf], 0)],
)
async def test_member_is_left_after_the_callers_own_timeout_only_for_a_faster_one(
    member: Member, method: str, argument: object, seconds: list[float], chosen: int, monkeypatch
) -> None:
    monkeypatch.setattr("kvserver.client.transport.HEDGE_SECONDS", 3600)
    monkeypatch.setattr("kvserver.client.transport.in_thread", lambda check: check())
    async with AsyncClient([member.address, "127.0.0.1:1", "127.0.0.1:2"]) as etcd:
        endpoints = etcd.transport.config.endpoints
        etcd.transport._read_seconds = lambda endpoint, _: seconds[endpoints.index(endpoint)]
        await getattr(etcd, method)(argument)
        member.fault = "silence"
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(getattr(etcd, method)(argument), 0.05)
        assert etcd.transport._in_order(())[0] == endpoints[chosen]


async def test_late_response_doesnt_undo_the_move_to_another_member(
    member: Member, monkeypatch
) -> None:
    monkeypatch.setattr("kvserver.client.transport.HEDGE_SECONDS", 3600)
    async with AsyncClient([member.address, "127.0.0.1:1"]) as etcd:
        renewal = asyncio.create_task(etcd.renew_lease(7))
        await asyncio.sleep(0)
        faster = etcd.transport._preferred = etcd.transport.config.endpoints[1]
        await renewal
        assert etcd.transport._in_order(())[0] == faster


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


def test_member_is_left_after_an_interrupted_blocking_call(member: Member) -> None:
    def interrupted(*_: object, **__: object) -> None:
        raise TimeoutError  # as from a signal handler or gevent

    with Client(["127.0.0.1:1", member.address]) as etcd:
        etcd.transport.stubs(etcd.config.endpoints[0]).kv.Range = interrupted
        with pytest.raises(TimeoutError):
            etcd.get("k")
        wait_until(lambda: etcd.transport._in_order(())[0].port != 1, 60, "the member is left")


def test_read_leaves_a_silent_connection_to_the_only_endpoint(
    member: Member, connect, monkeypatch
) -> None:
    member.fault = "silence"
    monkeypatch.setattr("kvserver.client.transport.PATIENCE_SECONDS_MAX", 0.0)
    assert connect(member.address).get("k") is not None


def test_cancelled_read_leaves_a_silent_connection(member: Member) -> None:
    async def read_with_own_timeout() -> None:
        async with AsyncClient(member.address, timeout_seconds=3600) as etcd:
            for attempt in range(1, 30):
                with suppress(TimeoutError):
                    assert await asyncio.wait_for(etcd.get("k"), attempt * 0.3)
                    return
            pytest.fail("all reads were silent")

    member.fault = "silence"
    asyncio.run(read_with_own_timeout())


class Channel(Stubs):
    def __init__(self) -> None:
        self.calls, self.has_failed, self.is_closed = 0, False, False

    def close_soon(self) -> None:
        self.is_closed = True


@pytest.fixture
def now(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    clock = [0.0]
    monkeypatch.setattr("kvserver.client.stubs.monotonic", lambda: clock[0])
    return clock


@pytest.mark.parametrize(("failure", "channels"), [(REFUSED, 61), (TIMEOUT, 11)])
def test_failing_channels_are_replaced_at_a_bounded_rate_and_closed(
    now: list[float], failure: CallFailed, channels: int
) -> None:
    pool, used = Pool(Channel), set()
    for step in range(240):
        now[0] = step / 4
        used.add(channel := pool.take())
        assert not channel.is_closed
        pool.release(channel, failure)
    assert len(used) == channels
    assert [channel for channel in used if not channel.is_closed] == pool.connections == [channel]


def test_replaced_channel_keeps_its_calls_and_is_used_again_if_it_answers(now: list[float]) -> None:
    pool = Pool(Channel)
    slow = pool.take()
    pool.release(pool.take(), TIMEOUT)
    now[0] += 60
    assert pool.take() is not slow and not slow.is_closed
    pool.release(slow, None)
    assert pool.take() is slow


def test_channel_that_has_answered_is_checked_if_new_ones_are_refused(now: list[float]) -> None:
    pool, checked = Pool(Channel), []
    established = pool.current
    for outcome in (None, TIMEOUT, REFUSED, REFUSED):
        now[0] += 60
        pool.release(pool.take(checked.append), outcome)
    assert checked == [established] and not established.is_closed
