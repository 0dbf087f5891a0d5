"""A gRPC proxy for clients: `kvserver grpc-proxy start` (spec/cluster.md §10).

Calls are passed on as bytes, with the client's token, unless the proxy has something to add: a
namespace, the cache for serializable reads, combined watches and lease renewals, its own address in
the member list.
"""

from __future__ import annotations

import asyncio
import json
import platform
import urllib.request
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import grpc.aio
from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor

from kvserver.errors import Code
from kvserver.observability.metrics import CONTENT_TYPE, Registry
from kvserver.platform.clock import SystemClock
from kvserver.proto import election_pb2, lock_pb2, rpc_pb2
from kvserver.rpc.retries import READS
from kvserver.rpc.services.health import HealthService
from kvserver.tools.proxy.keepalives import PATH as KEEP_ALIVE
from kvserver.tools.proxy.keepalives import KeepAlives
from kvserver.tools.proxy.namespace import REQUESTS, RESPONSES, Namespace
from kvserver.tools.proxy.read_cache import ReadCache
from kvserver.tools.proxy.registration import Registration
from kvserver.tools.proxy.upstream import (
    MEMBER_LIST,
    RANGE,
    Member,
    Upstream,
    has_credentials,
    metadata_of,
    status_of,
)
from kvserver.tools.proxy.watches import PAUSE_SECONDS, WATCH, Watches
from kvserver.transport import HttpRequest, HttpResponse, Method, RpcError, StreamingCall, UnaryCall
from kvserver.wire.decoding import decode_request, decode_trusted

monotonic = SystemClock().monotonic
METHODS = {
    f"/{service.full_name}/{method.name}": method
    for file in (rpc_pb2, lock_pb2, election_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
REPEATABLE = READS | {"Authenticate"}
"""The RPC methods that change no data and can therefore be retried on another member."""
OBSERVE = "/v3electionpb.Election/Observe"
HEALTH_SECONDS_MAX = 5.0
TEXT = {"Content-Type": "text/plain; charset=utf-8"}
FetchMetrics = Callable[[str], bytes]


class GrpcProxy:
    """Serves the proxy's gRPC methods and HTTP endpoints. Used only on the event loop."""

    def __init__(
        self,
        upstream: Upstream,
        namespace: bytes,
        advertised_url: str,
        registration: Registration | None,
        request_bytes_max: int,
        fetch_metrics: FetchMetrics,
    ) -> None:
        self._upstream = upstream
        self._namespace = Namespace(namespace)
        self._advertised_url = advertised_url
        self._registration = registration
        self._request_bytes_max = request_bytes_max
        self._fetch_metrics = fetch_metrics
        self._cache = ReadCache()
        self._watches = Watches(upstream, self._namespace)
        self._keep_alives = KeepAlives(upstream)
        self._registry = self._make_registry()

    # -- gRPC

    def methods(self) -> Iterator[Method]:
        special: dict[str, tuple[Any, Callable[..., Awaitable[Any]]]] = {
            RANGE: ("unary", self._range),
            MEMBER_LIST: ("unary", self._member_list),
            WATCH: ("stream", self._watches.serve),
            KEEP_ALIVE: ("stream", self._keep_alives.serve),
            OBSERVE: ("stream", self._observe),
        }
        for path, method in METHODS.items():
            is_stream = method.client_streaming or method.server_streaming
            default = ("stream", self._stream) if is_stream else ("unary", self._unary)
            kind, handler = special.get(path, default)
            yield Method(path, kind, handler, self._request_bytes_max)
        yield from HealthService().methods()

    async def _unary(self, call: UnaryCall, body: bytes) -> bytes:
        """Forward a unary call that has no special handler."""
        method = METHODS[call.method.path]
        body = self._add_namespace(method, body)
        self._invalidate(method.name, body)
        try:
            reply = await self._forward(call, body, is_read=method.name in REPEATABLE)
        finally:
            # Invalidate again: a response from before the change may have been cached meanwhile.
            self._invalidate(method.name, body)
        return self._strip_namespace(method, reply)

    async def _forward(self, call: UnaryCall, body: bytes, *, is_read: bool) -> bytes:
        metadata = metadata_of(call.metadata)
        return await self._upstream.unary(call.method.path, body, metadata, is_repeatable=is_read)

    async def _range(self, call: UnaryCall, body: bytes) -> bytes:
        """Serve `Range`, from the cache if the read is serializable and cached."""
        request = rpc_pb2.RangeRequest.FromString(body)
        if self._namespace.prefix:
            self._namespace.prefix_range(request)
            body = request.SerializeToString()
        is_cacheable = request.serializable and not has_credentials(metadata_of(call.metadata))
        if is_cacheable:
            known = self._cache.get(body, monotonic())
            if known is not None:
                return known
        reply = await self._forward(call, body, is_read=True)
        if self._namespace.prefix:
            response = rpc_pb2.RangeResponse.FromString(reply)
            self._namespace.strip_keys(response.kvs)
            reply = response.SerializeToString()
        if is_cacheable:
            self._cache.add(body, request, reply, monotonic())
        return reply

    def _invalidate(self, name: str, body: bytes) -> None:
        if name == "LeaseRevoke":
            self._keep_alives.forget(rpc_pb2.LeaseRevokeRequest.FromString(body).ID)
        if not len(self._cache):
            return
        if name == "Put":
            self._cache.forget(rpc_pb2.PutRequest.FromString(body).key)
        elif name == "DeleteRange":
            request = rpc_pb2.DeleteRangeRequest.FromString(body)
            self._cache.forget(request.key, request.range_end)
        elif name == "Txn":
            self._cache.forget_writes(decode_request(rpc_pb2.TxnRequest, body))
        elif name in ("Compact", "LeaseRevoke", "AuthEnable"):
            self._cache.clear()

    async def _member_list(self, call: UnaryCall, body: bytes) -> bytes:
        """Answer `MemberList` with a list of the proxies instead of the cluster's members. This
        keeps clients on the proxies when they update their endpoints from the member list."""
        if not self._advertised_url:
            return await self._forward(call, body, is_read=True)
        members = await self._registration.members() if self._registration else []
        this_proxy = rpc_pb2.Member(name=platform.node(), clientURLs=[self._advertised_url])
        return rpc_pb2.MemberListResponse(members=members or [this_proxy]).SerializeToString()

    async def _stream(self, stream: StreamingCall) -> None:
        """Forward a server-streaming call. It fails over only until the first response, because
        responses from two members can't be combined."""
        method = METHODS[stream.method.path]
        body = self._add_namespace(method, await anext(stream, b""))
        path, metadata = stream.method.path, metadata_of(stream.metadata)

        async def begin(member: Member) -> tuple[Any, Any]:
            call = member.channel.unary_stream(path)(body, metadata=metadata)
            return call, await call.read()

        call, reply = await self._upstream.call(begin, is_repeatable=True)
        try:
            while reply is not grpc.aio.EOF:
                stream.send(self._strip_namespace(method, reply))
                await stream.drain()
                reply = await call.read()
        except grpc.aio.AioRpcError as error:
            raise status_of(error) from None
        finally:
            call.cancel()

    async def _observe(self, stream: StreamingCall) -> None:
        """Forward an election's `Observe` stream, switching to another member if one fails."""
        request = election_pb2.LeaderRequest.FromString(await anext(stream, b""))
        self._namespace.prefix_name(request)
        body, metadata = request.SerializeToString(), metadata_of(stream.metadata)
        latest = None

        async def relay(member: Member) -> None:
            nonlocal latest
            call = member.channel.unary_stream(OBSERVE)(body, metadata=metadata)
            try:
                async for reply in call:
                    response = election_pb2.LeaderResponse.FromString(reply)
                    self._namespace.strip_keys([response.kv])
                    if response.kv != latest:
                        latest = response.kv
                        stream.send(response.SerializeToString())
                        await stream.drain()
            finally:
                call.cancel()

        while True:
            try:
                return await self._upstream.call(relay, is_repeatable=True)
            except RpcError as error:
                if error.code != Code.UNAVAILABLE or latest is None:
                    raise
            await asyncio.sleep(PAUSE_SECONDS)

    def _add_namespace(self, method: MethodDescriptor, body: bytes) -> bytes:
        return self._renamed(method.input_type, body, REQUESTS)

    def _strip_namespace(self, method: MethodDescriptor, body: bytes) -> bytes:
        return self._renamed(method.output_type, body, RESPONSES)

    def _renamed(self, kind: Any, body: bytes, rules: Any) -> bytes:
        """Add or strip the proxy's key prefix in `body`, a serialized message of type `kind`.
        `rules` has the rewriting function for each message type."""
        message_type = message_factory.GetMessageClass(kind)
        rename = rules.get(message_type) if self._namespace.prefix else None
        if rename is None:
            return body
        if rules is REQUESTS:
            message = decode_request(message_type, body)
        else:
            message, _ = decode_trusted(message_type, body)
        rename(self._namespace, message)
        return message.SerializeToString()

    # -- HTTP

    async def __call__(self, request: HttpRequest) -> HttpResponse:
        """Serve the cluster's /health and /metrics, and /proxy/health and /proxy/metrics."""
        if request.path in ("/health", "/proxy/health"):
            return await self._health()
        if request.path == "/proxy/metrics":
            return HttpResponse(200, {"Content-Type": CONTENT_TYPE}, self._registry.render())
        if request.path == "/metrics":
            try:
                page = await self._upstream.call(self._metrics_of, is_repeatable=True)
            except RpcError:
                return HttpResponse(500, TEXT, b"Internal server error\n")
            return HttpResponse(200, {"Content-Type": CONTENT_TYPE}, page)
        return HttpResponse(404, TEXT, b"404 page not found\n")

    async def _metrics_of(self, member: Member) -> bytes:
        try:
            return await asyncio.to_thread(self._fetch_metrics, str(member.endpoint))
        except OSError as error:
            raise RpcError(Code.UNAVAILABLE, str(error)) from None

    async def _health(self) -> HttpResponse:
        """Serve /health: the cluster is healthy if a linearizable read succeeds."""
        read = rpc_pb2.RangeRequest(key=b"a").SerializeToString()
        reason = ""
        try:
            async with asyncio.timeout(HEALTH_SECONDS_MAX):
                await self._upstream.unary(RANGE, read, is_repeatable=True)
        except TimeoutError:
            reason = "GET ERROR:context deadline exceeded"
        except RpcError as error:
            if error.code != Code.PERMISSION_DENIED and "user name is empty" not in error.message:
                reason = f"GET ERROR:{error.message}"
        fields = {"health": str(not reason).lower(), "reason": reason}
        text = json.dumps(fields, separators=(",", ":")).encode()
        return HttpResponse(503 if reason else 200, TEXT, text)

    def _make_registry(self) -> Registry:
        """Create the proxy's metrics, with the same names as in etcd's proxy."""
        registry, cache, watches = Registry(), self._cache, self._watches
        registry.gauge("etcd_grpc_proxy_cache_hits_total", "Cache hits.", lambda: cache.hits)
        registry.gauge("etcd_grpc_proxy_cache_misses_total", "Cache misses.", lambda: cache.misses)
        registry.gauge("etcd_grpc_proxy_cache_keys_total", "Cached ranges.", lambda: len(cache))
        registry.counter(
            "etcd_grpc_proxy_events_coalescing_total",
            "Events that watchers shared.",
            lambda: watches.combined_events,
        )
        registry.gauge(
            "etcd_grpc_proxy_watchers_coalescing_total",
            "Watchers that share a watch.",
            lambda: watches.combined,
        )
        return registry


def fetch_metrics(url: str, context: Any) -> bytes:
    """Fetch the metrics of a member. Blocks; raises OSError."""
    with urllib.request.urlopen(
        f"{url}/metrics", timeout=HEALTH_SECONDS_MAX, context=context
    ) as response:
        return bytes(response.read())
