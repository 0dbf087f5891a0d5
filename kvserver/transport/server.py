"""Starts and stops the listeners. Owner: the loop."""

from __future__ import annotations

import asyncio
import contextlib
import os
import stat
from collections.abc import Iterable
from typing import Any

from kvserver.platform.scheduler import Scheduler
from kvserver.transport.acceptor import Acceptor
from kvserver.transport.admission import Evictable
from kvserver.transport.counters import Counters
from kvserver.transport.endpoint import (
    Endpoint,
    ErrorStatus,
    HttpHandler,
    Log,
    WantsBodyStream,
    WebSocketRefusal,
)
from kvserver.transport.grpc.deadlines import DeadlineWheel
from kvserver.transport.grpc.method import Method
from kvserver.transport.limits import TransportLimits
from kvserver.transport.outbox import Outbox
from kvserver.transport.sending_threads import SendingThreads
from kvserver.transport.sockets import bound_socket
from kvserver.transport.tls import TlsSource
from kvserver.transport.traffic import Traffic
from kvserver.transport.turns import Turns

ALPN_PROTOCOLS = ["h2", "http/1.1"]
"""The interface of an SSLContext's owner, for `set_alpn_protocols`."""
BACKLOG = 4096
_CLOSE_SECONDS = 0.5


def _no_log(level: str, message: str, fields: dict[str, Any]) -> None:
    """Used without a logger."""


class Server:
    """One set of methods on any number of listeners."""

    def __init__(
        self,
        methods: Iterable[Method],
        http_handler: HttpHandler | None = None,
        limits: TransportLimits | None = None,
        log: Log = _no_log,
        error_status: ErrorStatus | None = None,
        wants_body_stream: WantsBodyStream | None = None,
        kind: str = "client",
        websocket_refusal: WebSocketRefusal | None = None,
        turns: Turns | None = None,
        traffic: Traffic | None = None,
    ) -> None:
        """Without `websocket_refusal` no WebSocket is accepted. Deadlines use the clock of
        `turns`."""
        self.counters = Counters()
        self._methods = {method.path: method for method in methods}
        for path, method in self._methods.items():
            self.counters.methods[path] = method.counters
        self._http_handler = http_handler
        self._limits = limits or TransportLimits()
        self._log = log
        self._error_status = error_status
        self._wants_body_stream = wants_body_stream
        self._kind = kind
        self._websocket_refusal = websocket_refusal
        self._wheel: DeadlineWheel | None = None
        self._turns = turns
        self._unused = Evictable()
        self._outbox = None if traffic is None else traffic.outbox
        self._sending_threads: SendingThreads | None = None
        self._listeners: list[asyncio.Server] = []
        self._socket_files: list[str] = []
        self._endpoints: list[Endpoint] = [] if traffic is None else traffic.endpoints
        self._changed: asyncio.Event | None = None
        self._slow_calls = None if traffic is None else traffic.slow_calls

    @property
    def open_streams(self) -> int:
        return sum(c.open_streams for e in self._endpoints for c in e.connections)

    @property
    def open_connections(self) -> int:
        return self.counters.connections_open

    async def listen_tcp(
        self,
        host: str,
        port: int,
        tls: TlsSource | None = None,
        serve_grpc: bool = True,
        serve_http: bool = True,
        *,
        accept_plain: bool = False,
        reuse_port: bool = False,
    ) -> tuple[str, int]:
        """Start a listener (see `acceptor`); returns the address it is bound to."""
        loop = asyncio.get_running_loop()
        accept = self.acceptor(tls, serve_grpc, serve_http, accept_plain=accept_plain)
        bound = await bound_socket(host, port, reuse_port=reuse_port)
        listener = await loop.create_server(accept, sock=bound, backlog=BACKLOG)
        self._listeners.append(listener)
        name = listener.sockets[0].getsockname()
        return name[0], name[1]

    async def listen_unix(
        self,
        path: str,
        tls: TlsSource | None = None,
        serve_grpc: bool = True,
        serve_http: bool = True,
        *,
        accept_plain: bool = False,
    ) -> str:
        """Start a listener (see `acceptor`) at a socket file, which is removed with it."""
        loop = asyncio.get_running_loop()
        accept = self.acceptor(tls, serve_grpc, serve_http, accept_plain=accept_plain)
        self._listeners.append(await loop.create_unix_server(accept, path, backlog=BACKLOG))
        self._socket_files.append(path)
        return path

    def acceptor(
        self,
        tls: TlsSource | None = None,
        serve_grpc: bool = True,
        serve_http: bool = True,
        *,
        accept_plain: bool = False,
    ) -> Acceptor:
        """The protocol factory of one listener. With `tls`, connections without TLS are accepted
        only if `accept_plain` is set."""
        loop = asyncio.get_running_loop()
        plain = secure = None
        if tls is None or accept_plain:
            plain = self._endpoint(loop, serve_grpc, serve_http)
            self._endpoints.append(plain)
        if tls is not None:
            secure = self._endpoint(loop, serve_grpc, serve_http)
            self._endpoints.append(secure)
        return Acceptor(plain, secure, tls)

    async def drain(self, grace_seconds: float) -> None:
        """Stop accepting connections, let open calls end, then close the rest."""
        if self._slow_calls is not None:
            self._slow_calls.stop()
        for listener in self._listeners:
            listener.close()
        self._remove_socket_files()
        self._changed = asyncio.Event()
        for endpoint in self._endpoints:
            endpoint.draining = True
            endpoint.closed = self._changed.set
            for connection in tuple(endpoint.connections):
                connection.begin_drain()
        await self._all_closed(grace_seconds)
        for endpoint in self._endpoints:
            for connection in tuple(endpoint.connections):
                connection.abort()
        await self._all_closed(_CLOSE_SECONDS)
        self._listeners.clear()
        if self._wheel is not None:
            self._wheel.close()
        if self._sending_threads is not None:
            self._sending_threads.close()

    def _remove_socket_files(self) -> None:
        for path in self._socket_files:
            with contextlib.suppress(OSError):
                if stat.S_ISSOCK(os.lstat(path).st_mode):
                    os.unlink(path)
        self._socket_files.clear()

    async def _all_closed(self, seconds: float) -> None:
        assert self._changed is not None
        try:
            async with asyncio.timeout(seconds):
                while any(endpoint.connections for endpoint in self._endpoints):
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            return

    def _endpoint(
        self,
        loop: asyncio.AbstractEventLoop,
        serve_grpc: bool,
        serve_http: bool,
    ) -> Endpoint:
        if self._outbox is None:
            self._outbox = Outbox(loop)
        if self._turns is None:
            self._turns = Turns(Scheduler(loop, loop.time))
        if self._wheel is None:
            self._wheel = DeadlineWheel(loop, self._turns.clock)
            if self._slow_calls is not None:
                self._slow_calls.start()
        if self._sending_threads is None and self._limits.sending_threads:
            self._sending_threads = SendingThreads(loop, self._limits.sending_threads)
        return Endpoint(
            loop,
            self._limits,
            self.counters,
            self._outbox,
            self._turns,
            self._wheel,
            self._methods,
            self._unused,
            self._http_handler if serve_http else None,
            self._log,
            self._error_status,
            self._wants_body_stream,
            serve_grpc,
            self._kind,
            self._websocket_refusal,
            self._sending_threads,
        )
