"""An in-process client through which the Lock and Election services call KV, Lease and Watch.

Its requests carry the identity of the original caller, so the usual validation, quota and
permission checks apply. They are not counted as client requests in the metrics."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from typing import Any

from kvserver.errors import Code, RequestError
from kvserver.limits import WATCH_QUEUE_RESPONSES_MAX
from kvserver.platform.scheduler import Job
from kvserver.proto import rpc_pb2
from kvserver.rpc.access import Access
from kvserver.rpc.local_call import (
    HIGH_WATER_BYTES,
    AnyCall,
    AnyStream,
    Handler,
    LocalCall,
    LocalStream,
)
from kvserver.rpc.services.kv import KVService
from kvserver.rpc.services.lease import LeaseService
from kvserver.watch.hub import WatchHub
from kvserver.watch.stream import WatchStream

Caller = AnyCall | AnyStream


class LocalClient:
    """Calls the KV and Lease services in-process, on behalf of the user of a gRPC call.

    A failed request raises `RequestError`, except in `renew`."""

    def __init__(
        self, hub: WatchHub, watch_catch_up: Job, kv: KVService, lease: LeaseService, access: Access
    ) -> None:
        self._hub = hub
        self._watch_catch_up = watch_catch_up
        self._kv = kv
        self._lease = lease
        self._access = access

    async def txn(self, caller: Caller, request: rpc_pb2.TxnRequest) -> rpc_pb2.TxnResponse:
        reply = await self._request(caller, self._kv.txn, request)
        return rpc_pb2.TxnResponse.FromString(reply)

    async def range_(self, caller: Caller, request: rpc_pb2.RangeRequest) -> rpc_pb2.RangeResponse:
        reply = await self._request(caller, self._kv.range_, request)
        return rpc_pb2.RangeResponse.FromString(reply)

    async def delete(self, caller: Caller, key: bytes) -> rpc_pb2.DeleteRangeResponse:
        request = rpc_pb2.DeleteRangeRequest(key=key)
        reply = await self._request(caller, self._kv.delete_range, request)
        return rpc_pb2.DeleteRangeResponse.FromString(reply)

    async def grant(self, caller: Caller, ttl_seconds: int) -> int:
        request = rpc_pb2.LeaseGrantRequest(TTL=ttl_seconds)
        reply = await self._request(caller, self._lease.grant, request)
        return rpc_pb2.LeaseGrantResponse.FromString(reply).ID

    async def renew(self, caller: Caller, lease_id: int) -> None:
        """Send one keep-alive for a lease. A missing lease and any `RequestError` are ignored."""
        request = rpc_pb2.LeaseKeepAliveRequest(ID=lease_id)
        stream = LocalStream(caller.metadata, caller.remote, _once(request.SerializeToString()))
        with closing(stream), suppress(RequestError):
            await self._lease.keep_alive(stream)

    def watch(self, request: rpc_pb2.WatchCreateRequest) -> LocalWatch:
        """Start a watch without a permission check. Read the watched keys with `range_` first,
        which does check the permission. Like a client's watch, this watch continues after the auth
        token expires."""
        return LocalWatch(self._hub, self._watch_catch_up, request)

    async def _request(self, caller: Caller, handler: Handler, request: Any) -> bytes:
        await self._access.wait_for_token(caller)
        await self._access.admit_size(caller, request.ByteSize())
        call = LocalCall(caller.metadata, caller.remote)
        return await call.call_handler(handler, request.SerializeToString())


async def _once(body: bytes) -> AsyncIterator[bytes]:
    yield body


class LocalWatch:
    """An in-process watch: an iterator over the watch responses that contain events.

    Ends if a compaction cancels the watch. Raises `RequestError` if the watch fails."""

    def __init__(
        self, hub: WatchHub, watch_catch_up: Job, request: rpc_pb2.WatchCreateRequest
    ) -> None:
        self._hub = hub
        self._watch_catch_up = watch_catch_up
        self._responses: deque[list[bytes]] = deque()
        """The parts of each response. Large parts are shared with other watches."""
        self._arrived = asyncio.Event()
        self._is_full = False
        self._bytes = 0
        self._watches = WatchStream(hub, self)
        self._watches.request(rpc_pb2.WatchRequest(create_request=request))
        self._wake_catch_up()

    # -- for the watch hub

    @property
    def writable(self) -> bool:
        return len(self._responses) < WATCH_QUEUE_RESPONSES_MAX and self._bytes < HIGH_WATER_BYTES

    @property
    def batch_bytes_max(self) -> int:
        return HIGH_WATER_BYTES

    def admit(self, size: int) -> bool:
        return True  # the reader is in this process, and takes each response at once

    def send_parts(self, parts: list[bytes]) -> None:
        self._responses.append(list(parts))
        self._bytes += sum(map(len, parts))
        if not self.writable:
            self._is_full = True
        self._arrived.set()

    def send_many(self, bodies: list[bytes]) -> None:
        for body in bodies:
            self.send(body)

    def send(self, body: bytes) -> None:
        self.send_parts([body])

    # -- for the reader

    def __aiter__(self) -> LocalWatch:
        return self

    async def __anext__(self) -> rpc_pb2.WatchResponse:
        while True:
            while not self._responses:
                self._arrived.clear()
                await self._arrived.wait()
            self._bytes -= sum(map(len, self._responses[0]))
            response = rpc_pb2.WatchResponse.FromString(b"".join(self._responses.popleft()))
            if self._is_full and not self._responses:
                self._is_full = False
                self._watches.resume()
                self._wake_catch_up()
            if response.cancel_reason:
                raise RequestError(response.cancel_reason, Code.INTERNAL)
            if response.canceled:
                raise StopAsyncIteration
            if response.events:
                return response

    def close(self) -> None:
        self._watches.close()
        del self._watches  # breaks a reference cycle

    def _wake_catch_up(self) -> None:
        """Wake the job that sends stored events to watchers that are behind, if it has work."""
        if self._hub.has_work:
            self._watch_catch_up.wake()
