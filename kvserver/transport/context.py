"""The state that all connections of one server share."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

from kvserver.transport.admission import EvictableConnections
from kvserver.transport.errors import INTERNAL, RpcError
from kvserver.transport.grpc.deadlines import DeadlineWheel
from kvserver.transport.grpc.method import Method
from kvserver.transport.http_message import HttpError, HttpRequest, HttpResponse, text_response
from kvserver.transport.limits import TransportLimits
from kvserver.transport.memory_budget import MeasuredConnection, MemoryBudget
from kvserver.transport.outbox import Outbox
from kvserver.transport.remote import Remote
from kvserver.transport.sending_threads import SendingThreads
from kvserver.transport.turns import Turns

Log = Callable[[str, str, dict[str, Any]], None]
"""A log function: (level, message, fields)."""
ErrorStatus = Callable[[BaseException], tuple[int, str] | None]
"""A function that maps a handler's exception to (gRPC code, message), or None if unexpected."""
HttpHandler = Callable[[HttpRequest], Awaitable[HttpResponse]]
WantsBodyStream = Callable[[str, str], bool]
"""A function that takes an HTTP method and a path, and returns whether the request's handler should
start before the whole body has arrived."""
WebSocketRefusal = Callable[[HttpRequest], HttpResponse | None]
"""A function that returns an error response for a WebSocket handshake, or None to accept it."""


class Connection(MeasuredConnection, Protocol):
    """The interface that the server uses for connections of any protocol."""

    @property
    def open_streams(self) -> int: ...
    def begin_drain(self) -> None: ...


@dataclass
class ServerContext:
    """The handlers, limits and connections of one server. Used only on the event loop."""

    loop: asyncio.AbstractEventLoop
    limits: TransportLimits
    kind: str
    """Who connects to this server, for log lines: "client" or "peer"."""
    methods: dict[str, Method]
    http_handler: HttpHandler | None
    wants_body_stream: WantsBodyStream
    websocket_refusal: WebSocketRefusal | None
    error_status: ErrorStatus
    log: Log
    turns: Turns
    deadlines: DeadlineWheel
    outbox: Outbox
    sending_threads: SendingThreads | None
    connections: set[Connection]
    pending: set[MeasuredConnection]
    """The accepted connections whose protocol isn't known yet."""
    memory: MemoryBudget
    is_valid_token: Callable[[str], bool]
    unused: EvictableConnections = field(default_factory=EvictableConnections)
    """The connections that have sent no request yet."""
    connection_closed: asyncio.Event = field(default_factory=asyncio.Event)
    is_draining: bool = False
    has_websocket_module: bool = False
    """Whether the WebSocket code has been imported, which happens at its first use."""

    def opened(self, connection: Connection) -> None:
        self.connections.add(connection)
        if self.is_draining:
            connection.begin_drain()

    def lost(self, connection: Connection) -> None:
        self.unused.discard(connection)
        self.connections.discard(connection)
        self.connection_closed.set()

    def identify(self, remote: Remote, token: str) -> None:
        """Set `remote.has_user` if `token` is valid. This grants no access.

        Call this when a request has to wait for memory before its handler has checked the token.
        Otherwise an authenticated client would wait behind anonymous clients."""
        if token and not remote.has_user:
            remote.has_user = self.is_valid_token(token)

    def status_of(self, error: BaseException, path: str) -> tuple[int, str]:
        """Convert a handler's exception to a gRPC status (code, message). An unexpected exception
        is logged, and the client gets only a generic message."""
        if isinstance(error, RpcError):
            return error.code, error.message
        status = self.error_status(error)
        if status is not None:
            return status
        self.log("error", "handler failed", {"method": path, "error": repr(error), "exc": error})
        return INTERNAL, "internal error"

    async def respond(self, request: HttpRequest) -> HttpResponse:
        """Run the HTTP handler, and turn its exceptions into responses."""
        assert self.http_handler is not None
        try:
            return await self.http_handler(request)
        except HttpError as error:
            return text_response(error.status, error.message)
        except Exception as error:
            fields = {"path": request.path, "error": repr(error), "exc": error}
            self.log("error", "http handler failed", fields)
            return text_response(500, "Internal Server Error")
