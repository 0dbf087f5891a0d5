"""Lets the gRPC proxy combine many clients' keep-alives for the same lease into one request."""

from __future__ import annotations

import asyncio

from kvserver.proto import rpc_pb2
from kvserver.tools.proxy.upstream import Metadata, Upstream, has_credentials, metadata_of
from kvserver.transport import StreamingCall

PATH = "/etcdserverpb.Lease/LeaseKeepAlive"
REUSE_SHARE = 0.1
"""The fraction of a lease's TTL for which the proxy reuses a keep-alive response."""
REUSE_SECONDS_MAX = 1.0
ATTEMPT_SECONDS = 2.0
"""How long to wait for a member to renew a lease before trying the next member."""


class KeepAlives:
    """Combines nearly simultaneous renewals of a lease into one request to a member."""

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream
        self._replies: dict[tuple[int, Metadata], asyncio.Future[bytes]] = {}

    async def serve(self, stream: StreamingCall) -> None:
        metadata = metadata_of(stream.metadata)
        async for body in stream:
            lease = rpc_pb2.LeaseKeepAliveRequest.FromString(body).ID
            stream.send(await self.renew(lease, metadata))

    async def renew(self, lease: int, metadata: Metadata) -> bytes:
        """Renew a lease and return the response, which other clients may share. Raises RpcError."""
        cache_key = (lease, metadata)
        known = self._replies.get(cache_key)
        if known is not None:
            return await asyncio.shield(known)
        pending = self._replies[cache_key] = asyncio.ensure_future(self._forward(lease, metadata))
        pending.add_done_callback(lambda reply: self._expire_later(cache_key, reply))
        return await asyncio.shield(pending)

    def forget(self, lease: int) -> None:
        """Discard the cached responses for a revoked lease."""
        for cache_key in [cache_key for cache_key in self._replies if cache_key[0] == lease]:
            del self._replies[cache_key]

    def _expire_later(self, cache_key: tuple[int, Metadata], reply: asyncio.Future[bytes]) -> None:
        seconds = 0.0
        if (
            not reply.cancelled()
            and reply.exception() is None
            and not has_credentials(cache_key[1])
        ):
            ttl = rpc_pb2.LeaseKeepAliveResponse.FromString(reply.result()).TTL
            seconds = min(max(ttl, 0) * REUSE_SHARE, REUSE_SECONDS_MAX)
        asyncio.get_running_loop().call_later(seconds, self._replies.pop, cache_key, None)

    async def _forward(self, lease: int, metadata: Metadata) -> bytes:
        """Send one lease renewal to a member and return the serialized response. A unary call works
        because on the wire it equals a stream with one message."""
        request = rpc_pb2.LeaseKeepAliveRequest(ID=lease).SerializeToString()
        return await self._upstream.unary(
            PATH, request, metadata, is_repeatable=True, attempt_seconds=ATTEMPT_SECONDS
        )
