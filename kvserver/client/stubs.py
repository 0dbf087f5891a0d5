"""One gRPC channel to a member, and the stubs of etcd's services on it."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from inspect import unwrap
from types import SimpleNamespace
from typing import Any

import grpc
from google.protobuf.message_factory import GetMessageClass

from kvserver.client.authorities import system_authorities
from kvserver.client.config import ClientConfig, Endpoint
from kvserver.client.forks import keep_grpc_initialized, uses_gevent
from kvserver.client.waiting import in_thread, is_blocking, monotonic, run, wake_job
from kvserver.platform.pem import plain_pem
from kvserver.proto import changes_pb2, clients_pb2, rpc_pb2

OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.initial_reconnect_backoff_ms", 200),
    # Keepalive pings also continue on a stream that only receives.
    ("grpc.http2.max_pings_without_data", 0),
    # Use a fixed flow-control window, and disable the pings that measure the bandwidth. Their
    # responses wait behind large messages, so they would time out on a slow link. Keepalive pings
    # don't have this problem, because they are sent only when no data arrives.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 * 1024 * 1024),
    # Close an unused connection after 15 to 30 seconds, before a NAT silently drops it.
    ("grpc.client_idle_timeout_ms", 15_000),
    # Connect to members directly, ignoring HTTP proxies configured in the environment.
    ("grpc.enable_http_proxy", 0),
    # Two clients with different credentials for one address never share a connection.
    ("grpc.use_local_subchannel_pool", 1),
)
KEEP_OPEN_SECONDS = 10.0
"""A channel that is used this often never reaches its idle timeout."""
REQUIRE_LEADER = (("hasleader", "true"),)
"""With this metadata, a member without a leader refuses a call instead of letting it wait."""

Loop = asyncio.AbstractEventLoop | None

_grpc_loop: Loop = None
_grpc_loop_process = 0


def grpc_loop() -> Loop:
    """Return the running event loop if the current coroutine can use `grpc.aio`; otherwise None.

    `grpc.aio` is the cheapest way to wait for a call on a loop. But it is reliable with only one
    running loop at a time, and its thread doesn't survive a fork. Further loops and child processes
    therefore use the futures of an ordinary channel."""
    global _grpc_loop, _grpc_loop_process
    # Blocking calls and background jobs run their coroutines without asyncio (waiting.py).
    if is_blocking.get() or wake_job.get():
        return None
    process = os.getpid()
    if _grpc_loop_process not in (0, process):
        return None
    loop = asyncio.get_running_loop()
    if _grpc_loop is not loop and _grpc_loop is not None and _grpc_loop.is_running():
        return None
    _grpc_loop = loop
    _grpc_loop_process = process
    return loop


class Stubs:
    """One channel to a member, and the gRPC stubs of its services. The channel connects at its
    first call. With `loop`, it uses `grpc.aio`."""

    def __init__(self, endpoint: Endpoint, config: ClientConfig, loop: Loop = None) -> None:
        self.channel = _open_channel(grpc.aio if loop else grpc, endpoint, config)
        self.loop = loop
        self.endpoint = endpoint
        self.opened_at = monotonic()
        self.is_closed = False
        # `Channels` updates the next three attributes.
        self.calls = 0  # the number of calls in progress
        self.has_failed = False  # whether the last call failed because of this member
        self.is_for_reads = False  # whether this channel was opened for reads and watches
        self.kv = service_stub(self.channel, rpc_pb2, "KV")
        self.watch = service_stub(self.channel, rpc_pb2, "Watch")
        self.lease = service_stub(self.channel, rpc_pb2, "Lease")
        self.cluster = service_stub(self.channel, rpc_pb2, "Cluster")
        self.maintenance = service_stub(self.channel, rpc_pb2, "Maintenance")
        self.auth = service_stub(self.channel, rpc_pb2, "Auth")
        self.changes = service_stub(self.channel, changes_pb2, "Changes")
        self.clients = service_stub(self.channel, clients_pb2, "Clients")
        lease_methods = rpc_pb2.DESCRIPTOR.services_by_name["Lease"].methods_by_name
        self.keep_alive_once = _method(self.channel, lease_methods["LeaseKeepAlive"], is_unary=True)

    def close_soon(self) -> Future[None] | None:
        """Start closing the channel. If a thread closes it, return the future of that thread.

        This doesn't wait, because gRPC's `close` hangs if the start of a call was interrupted."""
        self.is_closed = True
        if self.loop:
            with suppress(RuntimeError):  # the event loop is closed
                # Use `run` instead of a task, which would stay pending if the loop stopped. This
                # works because the coroutine `close` never suspends.
                self.loop.call_soon_threadsafe(lambda: run(self.channel.close()))
            return None
        try:
            return in_thread(self.channel.close)
        except RuntimeError:  # the interpreter exits
            self.channel.close()
            return None


def service_stub(channel: Any, module: Any, name: str) -> Any:
    """Build the stub of the service `name` in a generated `module`, such as `rpc_pb2`. Generated
    stubs aren't used, because they reject older releases of gRPC."""
    service = module.DESCRIPTOR.services_by_name[name]
    return SimpleNamespace(**{method.name: _method(channel, method) for method in service.methods})


def renewal(stubs: Stubs) -> Any:
    """Select the method that renews a lease. It calls the streaming LeaseKeepAlive as a unary
    method, because gRPC would start a thread for each stream."""
    return stubs.keep_alive_once


def renewal_at_proxy(stubs: Stubs) -> Any:
    """Select the method that renews a lease through etcd's gRPC proxy."""
    return FirstResponse(stubs.lease.LeaseKeepAlive)


def lock_check(stubs: Stubs) -> Any:
    """Select the method that checks the keys of locks. Unlike other reads, the check is sent on the
    connection that renews their leases, which is certain to be open."""
    return stubs.kv.Txn


def _method(channel: Any, method: Any, is_unary: bool = False) -> Any:
    requests = "stream" if method.client_streaming and not is_unary else "unary"
    responses = "stream" if method.server_streaming and not is_unary else "unary"
    create = getattr(channel, f"{requests}_{responses}")
    return create(
        f"/{method.containing_service.full_name}/{method.name}",
        GetMessageClass(method.input_type).SerializeToString,
        GetMessageClass(method.output_type).FromString,
    )


MethodSelector = Callable[[Stubs], Any]
"""A function that selects a gRPC method: `lambda stubs: stubs.kv.Range`."""


class FirstResponse:
    """Makes a bidirectional method look like a unary one. The request stream stays open until the
    response arrives, because etcd's gRPC proxy doesn't respond once that stream has ended."""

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


def _shortest_form(host: str) -> str:
    """Shorten an IPv6 address, because gRPC compares it with a certificate's addresses as text."""
    try:
        return socket.inet_ntop(socket.AF_INET6, socket.inet_pton(socket.AF_INET6, host))
    except (OSError, ValueError):
        return host


def _open_channel(api: Any, endpoint: Endpoint, config: ClientConfig) -> Any:
    if uses_gevent():
        from grpc.experimental.gevent import init_gevent

        init_gevent()  # without it, a waiting call stops all greenlets
    keep_grpc_initialized()
    # Remove a trailing dot, because TLS forbids it (RFC 6066 §3) and etcd rejects it.
    name = _shortest_form(config.server_name_of(endpoint).removesuffix("."))
    endpoint = replace(endpoint, host=_shortest_form(endpoint.host))
    options = [
        *OPTIONS,
        # Despite its name, this is the time for connecting, including the TLS handshake.
        ("grpc.min_reconnect_backoff_ms", 5000 if config.waits_for_ready else 1000),
        ("grpc.max_receive_message_length", config.receive_bytes_max),
        ("grpc.max_send_message_length", config.send_bytes_max),
        ("grpc.keepalive_time_ms", round(config.keepalive_seconds * 1000)),
        ("grpc.keepalive_timeout_ms", round(config.keepalive_timeout_seconds * 1000)),
        ("grpc.http2.ping_timeout_ms", round(config.keepalive_timeout_seconds * 1000)),
    ]
    if config.user_agent:
        options.append(("grpc.primary_user_agent", config.user_agent))
    if name != endpoint.host:
        options.append(("grpc.ssl_target_name_override", name))
    # `unwrap` bypasses the wrappers of tracing libraries, because their interceptors make `future`
    # block, and return streams that can't be cancelled.
    if not endpoint.is_tls:
        return unwrap(api.insecure_channel)(endpoint.target, options=options)
    config = config.renewed()
    authorities = config.tls_ca or system_authorities()
    credentials = grpc.ssl_channel_credentials(
        root_certificates=authorities and plain_pem(authorities),
        private_key=config.tls_key and plain_pem(config.tls_key),
        certificate_chain=config.tls_certificate and plain_pem(config.tls_certificate),
    )
    return unwrap(api.secure_channel)(endpoint.target, credentials, options=options)
