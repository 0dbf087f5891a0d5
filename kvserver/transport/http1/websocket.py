"""Serves a WebSocket with the ordinary HTTP handler, such as the JSON gateway.

The handler gets a POST request whose body is the received messages. Each line of the handler's
response is sent as one text message. The handler is cancelled when the client disconnects.

The `websockets` library parses and builds the frames, without doing I/O. The library must also
parse the handshake itself, so `Http1Connection` passes it the request line and headers as bytes
(`head`).

To limit memory, reading pauses while the handler has too much unread input, and both reading and
sending pause while the socket is full. Used only on the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Sequence

from websockets.exceptions import WebSocketException
from websockets.frames import Frame, Opcode
from websockets.http11 import Request
from websockets.server import ServerProtocol
from websockets.typing import Subprotocol

from kvserver.transport.body_stream import BodyStream
from kvserver.transport.context import ServerContext
from kvserver.transport.control_frame_limiter import ControlFrameLimiter
from kvserver.transport.handler_turns import HandlerTurns
from kvserver.transport.http1.metered_socket import MeteredSocket
from kvserver.transport.http_message import BROWSER_HEADERS, HttpRequest, HttpResponse, close_body
from kvserver.transport.memory_budget import Usage
from kvserver.transport.paced_input import PacedInput

PARSE_STEP_BYTES = 128
"""How many bytes of WebSocket input are parsed in one step."""
CONTROL_FRAMES_BURST = 20
CONTROL_FRAMES_PER_SECOND = 1.0
"""Rate limit for WebSocket frames without content, such as pings."""

# Close codes (RFC 6455 §7.4.1).
NORMAL = 1000
GOING_AWAY = 1001
POLICY_VIOLATION = 1008
INTERNAL = 1011

BEARER = "Bearer"
TOKEN_COOKIE = re.compile(r";[ \t]*token=(?P<token>[^;]*)")
HANDSHAKE_FIELDS = ("host", "connection", "upgrade", "sec-websocket-key", "sec-websocket-version")
HANDSHAKE_FIELD_BYTES_MAX = 1024
TOKEN_HEADERS = ("authorization", "grpc-metadata-authorization", "grpc-metadata-token")
"""If these were dropped, a client with a token would act as its certificate's user instead."""
HEADERS_FOR_HANDLER = ("host", "referer", *BROWSER_HEADERS, *TOKEN_HEADERS)
"""The WebSocket handshake headers that are passed on to the HTTP handler."""


def as_post(request: HttpRequest) -> HttpRequest:
    """Convert a WebSocket handshake to an equivalent POST request without a body. The auth token is
    taken from the header `Sec-WebSocket-Protocol: Bearer, <token>`, or else from the cookie `token`
    (spec/wire-api.md §4.3)."""
    headers = {
        name: request.headers[name] for name in HEADERS_FOR_HANDLER if name in request.headers
    }
    headers["content-type"] = "application/json"
    token = _token(request)
    if token:
        headers["authorization"] = f"{BEARER} {token}"
    return HttpRequest("POST", request.path, request.query, headers, b"", request.remote)


def handshake_fields(request: HttpRequest) -> dict[str, str]:
    """Return the request headers that the `websockets` library needs for the handshake. The others
    are left out because the library rejects long headers, such as auth tokens."""
    headers = request.headers
    fields = {
        name: headers[name][:HANDSHAKE_FIELD_BYTES_MAX]
        for name in HANDSHAKE_FIELDS
        if name in headers
    }
    if BEARER in _subprotocols(request):
        fields["sec-websocket-protocol"] = BEARER
    return fields


def _subprotocols(request: HttpRequest) -> list[str]:
    offered = request.headers.get("sec-websocket-protocol", "")
    return [part.strip() for part in offered.split(",", 8)]


def _token(request: HttpRequest) -> str:
    subprotocols = _subprotocols(request)
    if len(subprotocols) == 2:
        scheme, token = subprotocols
        if scheme == BEARER:
            return token
    cookie = TOKEN_COOKIE.search(";" + request.headers.get("cookie", ""))
    return cookie["token"].rstrip() if cookie else ""


class WebSocketConnection(asyncio.Protocol):
    """A WebSocket connection, which takes over the transport from `Http1Connection`."""

    def __init__(
        self,
        context: ServerContext,
        transport: asyncio.Transport,
        request: HttpRequest,
        head: bytes,
    ) -> None:
        self._context = context
        self._transport = transport
        self.remote = request.remote
        self._socket = MeteredSocket(transport, self.remote)
        self._is_streaming = context.wants_body_stream("POST", request.path)
        self._request = as_post(request)
        self._request_bytes = len(request.query) + sum(map(len, self._request.headers.values()))
        self._input = PacedInput(context.turns, transport, self._parse, self._parse_bytes_max)
        self._body = BodyStream(self._on_body_read)
        self._fragments = bytearray()
        self._writable = asyncio.Event()
        self._writable.set()
        self._close_timer: asyncio.TimerHandle | None = None
        self._control_frames = ControlFrameLimiter(
            CONTROL_FRAMES_BURST, CONTROL_FRAMES_PER_SECOND, context.loop.time()
        )
        self._protocol = _BearerProtocol(max_size=context.limits.http_body_bytes_max)
        self._protocol.receive_data(head)
        self._task: asyncio.Task[None] | None = None
        # `websockets` is stricter than the HTTP/1.1 parser. If it rejects `head`, there is no
        # event, and the connection closes.
        for handshake in self._protocol.events_received():
            assert isinstance(handshake, Request)
            answer = self._protocol.accept(handshake)
            self._protocol.send_response(answer)
            if answer.status_code == 101:
                self._task = context.loop.create_task(self._serve())
        self._flush()

    # Connection, for the server

    @property
    def open_streams(self) -> int:
        is_running = self._task is not None and not self._task.done()
        return 1 if is_running else 0

    def begin_drain(self) -> None:
        self._close(GOING_AWAY, "the server is shutting down")

    def measure(self) -> Usage:
        requests = self._input.held_bytes + len(self._protocol.reader.buffer) + len(self._fragments)
        requests += self._body.memory_bytes + self._request_bytes + self.remote.request_bytes
        return self._socket.usage(requests, is_receiving=False)

    def transferred_bytes(self) -> int:
        return self._socket.transferred_bytes()

    def abort(self) -> None:
        self._transport.abort()

    # asyncio.Protocol

    def data_received(self, data: bytes) -> None:
        self._socket.count_received(len(data))
        self._input.feed(data)

    def _parse_bytes_max(self) -> int:
        is_full = self._body.held_bytes > self._context.limits.stream_window_bytes
        return 0 if is_full or not self._writable.is_set() else PARSE_STEP_BYTES

    def _parse(self, data: bytes) -> None:
        self._protocol.receive_data(data)
        for event in self._protocol.events_received():
            if isinstance(event, Frame):
                self._on_frame(event)
        self._flush()

    def eof_received(self) -> bool | None:
        self._protocol.receive_eof()
        self._flush()
        return False

    def connection_lost(self, error: Exception | None) -> None:
        self._input.close()
        self._body.fail()
        if self._close_timer is not None:
            self._close_timer.cancel()
        if self._task is not None:
            self._task.cancel()
        # Break the reference cycles. Garbage collections are rare, so the cycles would keep the
        # TLS buffers in memory for hours.
        handshake_error = self._protocol.handshake_exc
        if handshake_error is not None:
            handshake_error.__traceback__ = None
            handshake_error.__cause__ = None
            handshake_error.__context__ = None
        self._task = None
        self._protocol.parser_exc = None
        self._protocol.parser.close()
        self._context.lost(self)

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()
        self._input.resume()

    # Receiving

    def _on_frame(self, frame: Frame) -> None:
        if frame.opcode is Opcode.CLOSE:
            self._body.end()
            return
        is_control = frame.opcode not in (Opcode.TEXT, Opcode.BINARY, Opcode.CONT)
        if (is_control or not frame.data) and self._count_control_frame():
            self._close(POLICY_VIOLATION, "too many control frames")
            self._transport.abort()
            return
        if is_control:
            return  # pings are answered by the protocol
        self._fragments += frame.data
        if not frame.fin:
            return
        self._body.feed(bytes(self._fragments))
        self._fragments = bytearray()

    def _count_control_frame(self) -> bool:
        """Count a WebSocket frame without content, such as a ping. Return whether the client has
        exceeded the rate limit for such frames."""
        frames = self._control_frames
        is_over_burst = frames.add()
        return is_over_burst and frames.exceeded(self._context.loop.time(), bytes_sent=0, calls=0)

    def _on_body_read(self, size: int) -> None:
        if self._body.held_bytes <= self._context.limits.stream_window_bytes // 2:
            self._input.resume()

    # Sending

    async def _serve(self) -> None:
        handler = self._context.http_handler
        assert handler is not None
        code = NORMAL
        reason = ""
        try:
            request = await self._build_request()
            # Wait if connections have used up their time in this event loop iteration.
            await HandlerTurns(self._context.loop, self._context.turns).begin(request.body)
            await self._send(await handler(request))
            await self._writable.wait()
        except (ConnectionResetError, WebSocketException):
            return
        except Exception as error:
            fields = {"path": self._request.path, "error": repr(error), "exc": error}
            self._context.log("error", "http handler failed", fields)
            code = INTERNAL
            reason = "internal error"
        self._close(code, reason)

    async def _build_request(self) -> HttpRequest:
        """Build the POST request that represents this WebSocket. For a streaming RPC, the body
        consists of all received messages; for a unary RPC, of the first message only."""
        post = self._request
        if self._is_streaming:
            return post._replace(chunks=self._body)
        body = await anext(self._body, b"")
        self._request_bytes += len(body)
        return post._replace(body=body)

    async def _send(self, response: HttpResponse) -> None:
        if isinstance(response.body, bytes):
            self._send_lines(response.body)
            return
        try:
            async for piece in response.body:
                self._send_lines(piece)
                del piece  # free it now, because the memory budget doesn't count it
                await self._writable.wait()
        finally:
            await close_body(response.body)

    def _send_lines(self, piece: bytes) -> None:
        for line in piece.splitlines():
            if line:
                self._protocol.send_text(line)
                self._flush()

    def _close(self, code: int, reason: str) -> None:
        with contextlib.suppress(WebSocketException):  # the WebSocket may be closed already
            self._protocol.send_close(code, reason)
        self._flush()

    def _flush(self) -> None:
        for data in self._protocol.data_to_send():
            if data:
                self._socket.write(data, is_streaming=self._is_streaming)
            else:
                self._transport.close()  # after sending the buffered output
        if self._protocol.close_expected() and self._close_timer is None:
            seconds = self._context.limits.http_half_closed_seconds
            self._close_timer = self._context.loop.call_later(seconds, self._transport.close)


class _BearerProtocol(ServerProtocol):
    def select_subprotocol(self, subprotocols: Sequence[Subprotocol]) -> Subprotocol | None:
        return Subprotocol(BEARER) if BEARER in subprotocols else None
