"""Opens a gRPC channel to one endpoint and creates the stubs of etcd's services on it."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import cache
from types import SimpleNamespace
from typing import Any

import grpc
from google.protobuf.descriptor_pb2 import MethodDescriptorProto
from google.protobuf.message_factory import GetMessageClass

from kvserver.client.config import ClientConfig, Endpoint
from kvserver.client.waiting import in_thread, is_blocking, monotonic, wake_job
from kvserver.proto import changes_pb2, clients_pb2, rpc_pb2

OPTIONS: tuple[tuple[str, Any], ...] = (
    # A member that comes back is found again within seconds, not within gRPC's two minutes.
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.max_reconnect_backoff_ms", 2000),
    # Keepalive pings also continue on a stream that only receives.
    ("grpc.http2.max_pings_without_data", 0),
    # The pings that measure the bandwidth are answered behind large messages, and would time out
    # on a slow link. Keepalive pings follow only silence. Without measuring, the window is fixed.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 * 1024 * 1024),
    # An unused connection is closed after one to two such periods, before a NAT silently drops it.
    ("grpc.client_idle_timeout_ms", 15_000),
    # Connect to members directly, ignoring HTTP proxies configured in the environment.
    ("grpc.enable_http_proxy", 0),
    # Two clients with different credentials for one address never share a connection.
    ("grpc.use_local_subchannel_pool", 1),
)
MAIN_CHANNELS = 3
SWITCH_SECONDS = 1.0
IDLE_SECONDS_MAX = 30.0
"""The time within which gRPC closes a connection without calls."""
SIDE_CHANNELS = 3

_grpc_loop: asyncio.AbstractEventLoop | None = None
_grpc_loop_process = 0


def grpc_loop() -> asyncio.AbstractEventLoop | None:
    """Return the running event loop if the current coroutine can use `grpc.aio`, which is the
    cheapest way to wait for a call there. It is reliable with only one running loop at a time, so
    further loops wait for the futures of an ordinary channel. So does a process whose parent has
    used it, because its thread doesn't survive a fork."""
    global _grpc_loop, _grpc_loop_process
    if is_blocking.get() or wake_job.get():
        return None
    if _grpc_loop_process not in (0, process := os.getpid()):
        return None
    loop = asyncio.get_running_loop()
    if _grpc_loop is not loop and _grpc_loop is not None and _grpc_loop.is_running():
        return None
    _grpc_loop, _grpc_loop_process = loop, process
    return loop


class Stubs:
    """The gRPC stubs of one member's services; with `is_asyncio`, those of `grpc.aio`."""

    def __init__(self, endpoint: Endpoint, config: ClientConfig, is_asyncio: bool = False) -> None:
        self.endpoint = endpoint
        api = grpc.aio if is_asyncio else grpc
        self._mains = [_open_channel(api, endpoint, config) for _ in range(MAIN_CHANNELS)]
        self.sides = [_Side(_open_channel(api, endpoint, config)) for _ in range(SIDE_CHANNELS)]
        self.side = self.sides[0]
        """The one that has answered last. The others are spares for when it is silent."""
        self.channels = [*self._mains, *(side.channel for side in self.sides)]
        self.well_until = 0.0
        """The time until which a write needs no probe, because the member has just answered."""
        self._switches, self._switch_from = 0, 0.0
        self._use(self._mains[0])

    def switch_channel(self) -> None:
        """Make new calls on another connection, which a load balancer may pass to another member.
        After the last one, wait until the others have closed for being idle."""
        if monotonic() >= self._switch_from:
            self._switches = (self._switches + 1) % MAIN_CHANNELS
            is_last = self._switches == MAIN_CHANNELS - 1
            self._switch_from = monotonic() + (IDLE_SECONDS_MAX if is_last else SWITCH_SECONDS)
            self._use(self._mains[self._switches])

    def _use(self, channel: Any) -> None:
        self.channel = channel
        self.kv = self._service(rpc_pb2, "KV")
        self.watch = self._service(rpc_pb2, "Watch")
        self.lease = self._service(rpc_pb2, "Lease")
        self.cluster = self._service(rpc_pb2, "Cluster")
        self.maintenance = self._service(rpc_pb2, "Maintenance")
        self.auth = self._service(rpc_pb2, "Auth")
        self.changes = self._service(changes_pb2, "Changes")
        self.clients = self._service(clients_pb2, "Clients")

    @property
    def has_background_calls(self) -> bool:
        """Whether a thread of gRPC still serves a stream or a future, even a cancelled one."""
        states = (getattr(c, "_call_state", None) for c in self.channels)
        return any(getattr(state, "managed_calls", 0) for state in states)

    def _service(self, module: Any, name: str) -> Any:
        """Create a stub. The generated ones refuse to work with older releases of gRPC."""
        service = module.DESCRIPTOR.services_by_name[name]
        return SimpleNamespace(**{m.name: _method(self.channel, m) for m in service.methods})


class _Side:
    """A channel for renewals, sign-ins and checks of a silent member, which must not queue behind a
    large message. It connects at its first call."""

    def __init__(self, channel: Any) -> None:
        services = rpc_pb2.DESCRIPTOR.services_by_name
        keep_alive = services["Lease"].methods_by_name["LeaseKeepAlive"]
        self.channel = channel
        self.status = _method(channel, services["Maintenance"].methods_by_name["Status"])
        self.authenticate = _method(channel, services["Auth"].methods_by_name["Authenticate"])
        self.keep_alive_once = _method(channel, keep_alive, is_unary=True)
        """A stream with one request and one response is a plain call, which needs no thread."""
        self.keep_alive_at_proxy = _FirstResponse(_method(channel, keep_alive))


def renewal(stubs: Stubs) -> Any:
    """Select the method that renews a lease."""
    return stubs.side.keep_alive_once


def _method(channel: Any, method: Any, is_unary: bool = False) -> Any:
    described = MethodDescriptorProto()
    if not is_unary:
        method.CopyToProto(described)
    sides = described.client_streaming, described.server_streaming
    create = getattr(channel, "_".join("stream" if s else "unary" for s in sides))
    return create(
        f"/{method.containing_service.full_name}/{method.name}",
        GetMessageClass(method.input_type).SerializeToString,
        GetMessageClass(method.output_type).FromString,
        _registered_method=True,
    )


MethodSelector = Callable[[Stubs], Any]
"""A function that selects a gRPC method: `lambda stubs: stubs.kv.Range`."""


class _FirstResponse:
    """Makes a bidirectional method look like a unary one. The requests stay open, because etcd's
    proxy doesn't answer after their end."""

    def __init__(self, method: Any) -> None:
        self._method = method

    def __call__(self, request: Any, **options: Any) -> Any:
        answered = threading.Event()

        def requests() -> Iterator[Any]:
            yield request
            answered.wait()

        stream = self._method(requests(), **options)
        try:
            return next(stream)
        except StopIteration:
            raise _NoResponse from None
        finally:
            stream.cancel()
            answered.set()

    def future(self, request: Any, **options: Any) -> Future[Any]:
        return in_thread(lambda: self(request, **options))


class _NoResponse(grpc.RpcError):  # type: ignore[misc]
    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.UNAVAILABLE

    def details(self) -> str:
        return "the stream ended without an answer"


@cache
def _keep_grpc_initialized() -> Any:
    """Open a channel that never connects or closes. After its last channel gRPC shuts down in the
    background, and a fork during that time crashes or hangs older releases."""
    return grpc.insecure_channel("127.0.0.1:1")


def _open_channel(api: Any, endpoint: Endpoint, config: ClientConfig) -> Any:
    _keep_grpc_initialized()  # first, or it would keep gRPC's greenlet running
    if (gevent := sys.modules.get("gevent.monkey")) and gevent.is_module_patched("threading"):
        from grpc.experimental.gevent import init_gevent

        init_gevent()  # without it, a call stops all greenlets
    options = (
        *OPTIONS,
        # Despite its name, this is the time for connecting, including the TLS handshake.
        ("grpc.min_reconnect_backoff_ms", 5000 if config.waits_for_ready else 1000),
        ("grpc.max_receive_message_length", config.receive_bytes_max),
        ("grpc.max_send_message_length", config.send_bytes_max),
        ("grpc.keepalive_time_ms", round(config.keepalive_seconds * 1000)),
        ("grpc.keepalive_timeout_ms", round(config.keepalive_timeout_seconds * 1000)),
        ("grpc.http2.ping_timeout_ms", round(config.keepalive_timeout_seconds * 1000)),
        *([("grpc.ssl_target_name_override", name)] if (name := config.tls_server_name) else []),
    )
    if not endpoint.is_tls:
        return api.insecure_channel(endpoint.target, options=options)
    credentials = grpc.ssl_channel_credentials(
        root_certificates=config.tls_ca,
        private_key=config.tls_key,
        certificate_chain=config.tls_certificate,
    )
    return api.secure_channel(endpoint.target, credentials, options=options)
