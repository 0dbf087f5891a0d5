"""The connections to one endpoint, and the stubs of etcd's services on each."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import cache
from inspect import unwrap
from types import SimpleNamespace
from typing import Any

import grpc
from google.protobuf.message_factory import GetMessageClass

from kvserver.client.config import ClientConfig, Endpoint
from kvserver.client.errors import CallFailed, is_member_at_fault, is_unreachable
from kvserver.client.waiting import in_thread, is_blocking, monotonic, wake_job
from kvserver.proto import changes_pb2, clients_pb2, rpc_pb2

OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.initial_reconnect_backoff_ms", 200),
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
REPLACE_SECONDS = 0.5
"""The least time between two new channels of a pool. It doubles until one answers."""
REPLACE_SECONDS_MAX = 8.0
"""Enough for a slow handshake, and spares members that have no leader."""
UNREACHABLE_SECONDS_MAX = 1.0
"""The limit instead while connecting fails."""
WELL_SECONDS = 3.0
"""For how long after its last response a connection gets writes without a probe."""

Loop = asyncio.AbstractEventLoop | None

_grpc_loop: Loop = None
_grpc_loop_process = 0


def grpc_loop() -> Loop:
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


class Pool:
    """The channels to one endpoint. Thread-safe. New calls use the current one, which is the newest
    or the last to answer.

    A channel on which a call fails or is silent is replaced. Its connection may be dead, or lead
    through a load balancer to a bad member. gRPC can't be left to reconnect either: it keeps a
    name's old address for 30 seconds, and releases before 1.80 may never succeed. The calls of a
    replaced channel continue, because it may only be slow."""

    def __init__(self, connect: Callable[[], Stubs]) -> None:
        self._connect = connect
        self._lock = threading.RLock()  # a finalizer may run while it is held
        self.current = connect()
        self.connections = [self.current]
        self.has_answered = False
        self._answered: Stubs | None = None
        self._opened_at, self._pause = monotonic(), REPLACE_SECONDS

    def take(self, check: Callable[[Stubs], object] = lambda _: None) -> Stubs:
        """Return the channel for a new call, which stays open until `release`.

        If a replacement has failed too, new connections may be refused while an old one works.
        `check` then takes the last channel that has answered, and starts a call on it."""
        with self._lock:
            failed = self.current
            if failed.has_failed and monotonic() >= self._opened_at + self._pause:
                self._opened_at = monotonic()
                self._pause = min(self._pause * 2, REPLACE_SECONDS_MAX)
                self.connections.append(new := self._connect())
                self.current = new
                for stubs in [s for s in self.connections if not s.calls]:
                    if stubs not in (new, self._answered):
                        self.connections.remove(stubs)
                        stubs.close_soon()
                if (earlier := self._answered) and earlier is not failed:
                    earlier.calls += 1
                    check(earlier)
            taken = self.current
            taken.calls += 1
            return taken

    def release(self, used: Stubs, failure: CallFailed | None, is_cancelled: bool = False) -> None:
        """Record the end of a call."""
        with self._lock:
            used.calls -= 1
            if is_cancelled:
                return
            if failure and is_member_at_fault(failure):
                used.fail()
                if is_unreachable(failure):
                    self._pause = min(self._pause, UNREACHABLE_SECONDS_MAX)
                    self._answered = None if used is self._answered else self._answered
            elif failure and not failure.message.startswith("etcdserver: "):
                used.well_until = 0.0
            else:
                used.well_until, used.has_failed = monotonic() + WELL_SECONDS, False
                self.current = self._answered = used
                self._pause, self.has_answered = REPLACE_SECONDS, True


class Stubs:
    """One channel, which connects at its first call, and the gRPC stubs of a member's services on
    it; with `loop`, those of `grpc.aio`."""

    def __init__(self, endpoint: Endpoint, config: ClientConfig, loop: Loop = None) -> None:
        self.channel = _open_channel(grpc.aio if loop else grpc, endpoint, config)
        self.loop = loop
        self.well_until = 0.0
        """The time until which a write needs no probe, because the member has just answered."""
        self.has_failed = False
        self.calls = 0
        self.kv = self._service(rpc_pb2, "KV")
        self.watch = self._service(rpc_pb2, "Watch")
        self.lease = self._service(rpc_pb2, "Lease")
        self.cluster = self._service(rpc_pb2, "Cluster")
        self.maintenance = self._service(rpc_pb2, "Maintenance")
        self.auth = self._service(rpc_pb2, "Auth")
        self.changes = self._service(changes_pb2, "Changes")
        self.clients = self._service(clients_pb2, "Clients")
        lease_methods = rpc_pb2.DESCRIPTOR.services_by_name["Lease"].methods_by_name
        self.keep_alive_once = _method(self.channel, lease_methods["LeaseKeepAlive"], is_unary=True)

    def fail(self) -> None:
        """Let the pool replace this channel, unless it answers first."""
        self.well_until, self.has_failed = 0.0, True

    def close_soon(self) -> Future[None] | None:
        """Close the channel without waiting: gRPC hangs if the start of a call was interrupted."""
        if self.loop:
            return asyncio.run_coroutine_threadsafe(self.channel.close(), self.loop)
        try:
            return in_thread(self.channel.close)
        except RuntimeError:  # the interpreter exits
            self.channel.close()
            return None

    @property
    def has_background_calls(self) -> bool:
        """Whether a thread of gRPC still serves a stream or a future, even a cancelled one."""
        return bool(getattr(getattr(self.channel, "_call_state", None), "managed_calls", 0))

    def _service(self, module: Any, name: str) -> Any:
        """Create a stub. The generated ones refuse to work with older releases of gRPC."""
        service = module.DESCRIPTOR.services_by_name[name]
        return SimpleNamespace(**{m.name: _method(self.channel, m) for m in service.methods})


def renewal(stubs: Stubs) -> Any:
    """Select the method that renews a lease. A stream with one request and one response is a plain
    call, which needs no thread."""
    return stubs.keep_alive_once


def renewal_at_proxy(stubs: Stubs) -> Any:
    return FirstResponse(stubs.lease.LeaseKeepAlive)


def _method(channel: Any, method: Any, is_unary: bool = False) -> Any:
    sides = (False, False) if is_unary else (method.client_streaming, method.server_streaming)
    create = getattr(channel, "_".join("stream" if s else "unary" for s in sides))
    return create(
        f"/{method.containing_service.full_name}/{method.name}",
        GetMessageClass(method.input_type).SerializeToString,
        GetMessageClass(method.output_type).FromString,
        _registered_method=True,
    )


MethodSelector = Callable[[Stubs], Any]
"""A function that selects a gRPC method: `lambda stubs: stubs.kv.Range`."""


class FirstResponse:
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
    return unwrap(grpc.insecure_channel)("127.0.0.1:1")


def _open_channel(api: Any, endpoint: Endpoint, config: ClientConfig) -> Any:
    _keep_grpc_initialized()  # first, or it would keep gRPC's greenlet running
    if (gevent := sys.modules.get("gevent.monkey")) and gevent.is_module_patched("threading"):
        from grpc.experimental.gevent import init_gevent

        init_gevent()  # without it, a call stops all greenlets
    # TLS has no absolute names (RFC 6066 §3), and etcd rejects them.
    name = (config.tls_server_name or endpoint.host).removesuffix(".")
    options = (
        *OPTIONS,
        # Despite its name, this is the time for connecting, including the TLS handshake.
        ("grpc.min_reconnect_backoff_ms", 5000 if config.waits_for_ready else 1000),
        ("grpc.max_receive_message_length", config.receive_bytes_max),
        ("grpc.max_send_message_length", config.send_bytes_max),
        ("grpc.keepalive_time_ms", round(config.keepalive_seconds * 1000)),
        ("grpc.keepalive_timeout_ms", round(config.keepalive_timeout_seconds * 1000)),
        ("grpc.http2.ping_timeout_ms", round(config.keepalive_timeout_seconds * 1000)),
        *([("grpc.ssl_target_name_override", name)] if name != endpoint.host else []),
    )
    # Tracing libraries replace these functions. Their interceptors make `future` block, and return
    # streams that can't be cancelled.
    if not endpoint.is_tls:
        return unwrap(api.insecure_channel)(endpoint.target, options=options)
    config = config.renewed()
    credentials = grpc.ssl_channel_credentials(
        root_certificates=config.tls_ca,
        private_key=config.tls_key,
        certificate_chain=config.tls_certificate,
    )
    return unwrap(api.secure_channel)(endpoint.target, credentials, options=options)
