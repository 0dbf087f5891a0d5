"""Clients that share a watch in the gRPC proxy don't affect each other."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest

from kvserver.errors import Code, RequestError
from kvserver.proto import kv_pb2
from kvserver.proto import rpc_pb2 as rpc
from kvserver.rpc.local_call import HIGH_WATER_BYTES, LocalStream
from kvserver.tools.proxy.namespace import Namespace
from kvserver.tools.proxy.watches import Watches
from kvserver.transport import RpcError

SECONDS_MAX = 10.0


class MemberWatch:
    """A fake watch stream to a member, whose responses the test controls."""

    def __init__(self, requests: AsyncIterator[bytes]) -> None:
        self.requests = requests
        self.responses: asyncio.Queue[bytes | None] = asyncio.Queue()

    def send(self, revision: int, **fields: Any) -> None:
        response = rpc.WatchResponse(header=rpc.ResponseHeader(revision=revision), **fields)
        self.responses.put_nowait(response.SerializeToString())

    def put(self, revision: int, value: bytes = b"") -> None:
        kv = kv_pb2.KeyValue(key=b"k", mod_revision=revision, value=value)
        self.send(revision, events=[kv_pb2.Event(kv=kv)])

    def cancel(self) -> None:
        pass

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while (body := await self.responses.get()) is not None:
            yield body
        raise RpcError(Code.UNAVAILABLE, "connection lost")


class Client:
    def __init__(self, watches: Watches) -> None:
        self.requests: asyncio.Queue[rpc.WatchRequest] = asyncio.Queue()
        self.stream: Any = LocalStream({}, None, self._bodies())  # type: ignore[arg-type]
        self.stream.start(watches.serve(self.stream))

    async def _bodies(self) -> AsyncIterator[bytes]:
        while True:
            yield (await self.requests.get()).SerializeToString()

    async def read(self) -> rpc.WatchResponse:
        return rpc.WatchResponse.FromString(await asyncio.wait_for(self.stream.take(), SECONDS_MAX))


class Proxy:
    """`Watches` with a fake `Upstream`."""

    def __init__(self) -> None:
        self.watches = Watches(self, Namespace(b""))  # type: ignore[arg-type]
        self.clients: list[Client] = []
        self._opened: asyncio.Queue[MemberWatch] = asyncio.Queue()

    async def call(self, attempt: Any, *, is_repeatable: bool) -> None:
        await attempt(SimpleNamespace(channel=self))

    def stream_stream(self, path: str) -> Any:
        def open_stream(requests: AsyncIterator[bytes], metadata: Any) -> MemberWatch:
            self._opened.put_nowait(watch := MemberWatch(requests))
            return watch

        return open_stream

    async def opened(self) -> MemberWatch:
        return await asyncio.wait_for(self._opened.get(), SECONDS_MAX)

    async def watch(self, revision: int, start: int = 0) -> tuple[Client, MemberWatch]:
        """A new client, whose watch is created when the member is at `revision`."""
        self.clients.append(client := Client(self.watches))
        create = rpc.WatchCreateRequest(key=b"k", start_revision=start)
        client.requests.put_nowait(rpc.WatchRequest(create_request=create))
        member = await self.opened()
        member.send(revision, created=True)
        assert (await client.read()).created
        return client, member


@pytest.fixture
async def proxy() -> AsyncIterator[Proxy]:
    proxy = Proxy()
    yield proxy
    for client in proxy.clients:
        client.stream.close()


async def test_new_watch_does_not_wait_for_client_that_stopped_reading(proxy: Proxy) -> None:
    slow, first = await proxy.watch(1)
    first.put(2, bytes(HIGH_WATER_BYTES))
    client, second = await proxy.watch(2)
    assert not slow.stream.writable
    for member in (first, second):
        member.put(3)
    assert (await client.read()).events[0].kv.mod_revision == 3


async def test_new_watch_does_not_wait_for_another_watch_that_is_replaying_history(
    proxy: Proxy,
) -> None:
    await proxy.watch(1000, start=2)
    client, member = await proxy.watch(1000)
    member.put(1001)
    assert (await client.read()).events[0].kv.mod_revision == 1001


async def test_compaction_cancels_only_watches_that_need_its_revisions(proxy: Proxy) -> None:
    early, member = await proxy.watch(10)
    late, _ = await proxy.watch(1000)
    assert proxy.watches.combined == 1
    member.send(0, canceled=True, compact_revision=500)
    assert (await early.read()).compact_revision == 500
    resumed = await proxy.opened()
    request = rpc.WatchRequest.FromString(await anext(resumed.requests))
    assert request.create_request.start_revision == 1001
    resumed.put(1001)
    assert (await late.read()).events[0].kv.mod_revision == 1001
    assert proxy.watches.combined == 0


async def test_proxy_ends_a_watch_with_unavailable_if_its_token_has_expired_at_failover(
    proxy: Proxy,
) -> None:
    client, member = await proxy.watch(1)
    member.responses.put_nowait(None)
    (await proxy.opened()).send(1, created=True, canceled=True, cancel_reason="invalid auth token")
    with pytest.raises(RequestError) as raised:
        await client.read()
    assert raised.value.code == Code.UNAVAILABLE


async def test_id_of_cancelled_watch_is_not_assigned_again(proxy: Proxy) -> None:
    client, _ = await proxy.watch(1)
    client.requests.put_nowait(rpc.WatchRequest(cancel_request=rpc.WatchCancelRequest(watch_id=0)))
    client.requests.put_nowait(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k")))
    (await proxy.opened()).send(1, created=True)
    assert [(await client.read()).watch_id for _ in range(2)] == [0, 1]
