"""State shared by the connections of one listener; created by the server."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from kvserver.transport.admission import Evictable
from kvserver.transport.counters import Counters
from kvserver.transport.errors import INTERNAL, RpcError
from kvserver.transport.grpc.deadlines import DeadlineWheel
from kvserver.transport.grpc.method import Method
from kvserver.transport.http_message import HttpRequest, HttpResponse
from kvserver.transport.limits import TransportLimits
from kvserver.transport.outbox import Outbox
from kvserver.transport.sending_threads import SendingThreads
from kvserver.transport.turns import Turns

Log = Callable[[str, str, dict[str, Any]], None]
"""(level, message, fields)"""
ErrorStatus = Callable[[BaseException], tuple[int, str] | None]
"""The gRPC status of an exception that is not an RpcError, or None if it has none."""
HttpHandler = Callable[[HttpRequest], Awaitable[HttpResponse]]
WantsBodyStream = Callable[[str, str], bool]
"""(method, path) -> whether the handler starts before the body has arrived."""


WebSocketRefusal = Callable[[HttpRequest], HttpResponse | None]
"""Why a handshake is refused, or None to accept it; asked before anything is answered."""


class Connection(Protocol):
    """The interface of a connection for the server, for all protocols."""

    @property
    def open_streams(self) -> int: ...
    def begin_drain(self) -> None: ...
    def abort(self) -> None: ...


class Endpoint:
    __slots__ = (
        "closed",
        "connections",
        "counters",
        "draining",
        "error_status",
        "has_websocket_module",
        "http_handler",
        "kind",
        "limits",
        "log",
        "loop",
        "methods",
        "outbox",
        "sending_threads",
        "serve_grpc",
        "turns",
        "unused",
        "wants_body_stream",
        "websocket_refusal",
        "wheel",
    )

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        limits: TransportLimits,
        counters: Counters,
        outbox: Outbox,
        turns: Turns,
        wheel: DeadlineWheel,
        methods: dict[str, Method],
        unused: Evictable,
        http_handler: HttpHandler | None,
        log: Log,
        error_status: ErrorStatus | None = None,
        wants_body_stream: WantsBodyStream | None = None,
        serve_grpc: bool = True,
        kind: str = "client",
        websocket_refusal: WebSocketRefusal | None = None,
        sending_threads: SendingThreads | None = None,
    ) -> None:
        self.loop = loop
        self.limits = limits
        self.counters = counters
        self.outbox = outbox
        self.turns = turns
        self.wheel = wheel
        self.methods = methods
        self.unused = unused
        """The server's connections that have sent no request yet."""
        self.http_handler = http_handler
        self.log = log
        self.error_status = error_status
        self.wants_body_stream = wants_body_stream
        self.serve_grpc = serve_grpc
        self.kind = kind
        """The kind of clients, for the log: "client" or "peer"."""
        self.websocket_refusal = websocket_refusal
        self.sending_threads = sending_threads
        self.has_websocket_module = False
        self.connections: set[Connection] = set()
        self.draining = False
        self.closed: Callable[[], None] | None = None
        """Called after each connection that has ended."""

    def opened(self, connection: Connection) -> None:
        self.connections.add(connection)
        self.counters.connections_open += 1
        if self.draining:
            connection.begin_drain()

    def lost(self, connection: Connection) -> None:
        self.unused.discard(connection)
        if connection in self.connections:
            self.connections.discard(connection)
            self.counters.connections_open -= 1
            if self.closed is not None:
                self.closed()

    def status_of(self, error: BaseException, path: str) -> tuple[int, str]:
        """The status a handler's exception becomes; an unforeseen one is logged, never shown."""
        if isinstance(error, RpcError):
            return error.code, error.message
        if self.error_status is not None:
            status = self.error_status(error)
            if status is not None:
                return status
        self.log("error", "handler failed", {"method": path, "error": repr(error), "exc": error})
        return INTERNAL, "internal error"
