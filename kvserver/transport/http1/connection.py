"""An HTTP/1.x connection: httptools parses its requests, and one task answers them in order.

A client may send further requests before it has a response (pipelining). They are queued, and the
connection stops reading while the queue is full.

The sizes of a request's *head* (request line and headers) and body are checked while they arrive.
After an oversized or malformed request, the connection sends an error response and closes. Used
only on the event loop."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Mapping
from http import HTTPStatus
from importlib import import_module
from types import ModuleType

import httptools

from kvserver.transport.body_stream import BodyStream
from kvserver.transport.context import ServerContext
from kvserver.transport.handler_turns import HandlerTurns
from kvserver.transport.http1.metered_socket import MeteredSocket
from kvserver.transport.http_message import (
    BODILESS,
    HttpRequest,
    HttpResponse,
    close_body,
    response_headers,
    text_response,
)
from kvserver.transport.memory_budget import Usage
from kvserver.transport.memory_share import ORDINARY_BYTES, SMALL_BYTES
from kvserver.transport.paced_input import PacedInput
from kvserver.transport.remote import Remote
from kvserver.transport.turns import CLOCK_CHECK_BYTES

WEBSOCKET_MODULE = "kvserver.transport.http1.websocket"
FIELD_BYTES = 352
"""The memory of a parsed header, without its text. It was measured in a member's process."""
OPTIONS_MAX = 32
"""Maximum number of options that are read from a `Connection` header."""
QueueItem = tuple[HttpRequest | HttpResponse, bool]
"""A queued HTTP request or error response, and whether the connection stays open afterwards."""


class Http1Connection(asyncio.Protocol):
    """Parses the requests of one HTTP/1.x connection, and answers them in order."""

    def __init__(
        self, context: ServerContext, transport: asyncio.Transport, remote: Remote
    ) -> None:
        self.context = context
        self.transport = transport
        self.remote = remote
        self._socket = MeteredSocket(transport, remote)
        self._parser = httptools.HttpRequestParser(self)
        self._input = PacedInput(context.turns, transport, self._parse, self._parse_bytes_max)
        self._turns = HandlerTurns(context.loop, context.turns)
        self._queue: deque[QueueItem] = deque()
        self._unanswered_sizes: deque[int] = deque()
        """The memory, in bytes, of the request that is being answered and of the queued ones."""
        self._task: asyncio.Task[None] | None = None
        self._refused = False
        self._draining = False
        self._writable = asyncio.Event()
        self._writable.set()
        self._idle_timer: asyncio.TimerHandle | None = None
        self._half_closed_timer: asyncio.TimerHandle | None = None
        self._is_streaming = False
        self._stream: BodyStream | None = None
        self._handshake: HttpRequest | None = None
        """The request that asks to switch this connection to WebSocket."""
        self._wants_upgrade = False
        """Whether the current request asks for an upgrade that will be declined."""
        self._is_body_admitted = False
        """Whether memory is reserved for the large body that is arriving."""
        self._head_bytes = 0
        """Bytes received since the parser last completed the headers or a part of the body."""
        self._reset_message()

    def start(self) -> None:
        self.context.opened(self)
        self._start_idle_timer()

    # Connection, for the server

    @property
    def open_streams(self) -> int:
        running = 0 if self._task is None else 1
        return len(self._queue) + running

    def begin_drain(self) -> None:
        self._draining = True
        if not self.open_streams:
            self.transport.close()

    def measure(self) -> Usage:
        requests = self._input.held_bytes + self._head_bytes + self._request_bytes()
        requests += sum(self._unanswered_sizes) + self.remote.request_bytes
        if self._stream is not None:
            requests += self._stream.memory_bytes
        is_receiving = self._is_body_admitted and not self.open_streams
        return self._socket.usage(requests, is_receiving=is_receiving)

    def transferred_bytes(self) -> int:
        return self._socket.transferred_bytes()

    def _request_bytes(self) -> int:
        """Estimate the memory of the request that was parsed last."""
        return 2 * self._fields_bytes + self._field_count * FIELD_BYTES + len(self._body)

    def abort(self) -> None:
        self.transport.abort()

    # asyncio.Protocol

    def data_received(self, data: bytes) -> None:
        if not self._refused:
            self._socket.count_received(len(data))
            # One iteration of the event loop could read megabytes from every socket. So when the
            # memory budget is due to measure all connections, a large body waits for the result.
            must_wait = self._is_body_admitted and self.context.memory.is_measurement_due
            self._input.feed(data, must_wait)

    def _parse_bytes_max(self) -> int:
        """Return the maximum number of input bytes to parse in the next step."""
        limits = self.context.limits
        if len(self._queue) >= limits.http_pipelined_max:
            return 0
        if self._stream is not None:
            if self._stream.held_bytes > limits.stream_window_bytes:
                return 0
            return max(self._body_bytes_left, limits.http_stream_parse_bytes)
        is_large = len(self._body) + self._body_bytes_left > SMALL_BYTES
        if is_large and not self._refused and not self._reserve_body():
            return 0
        return max(self._body_bytes_left, CLOCK_CHECK_BYTES)

    def _reserve_body(self) -> bool:
        """Reserve memory for the large body that is arriving. Return False if it has to wait."""
        if self._is_body_admitted:
            return True
        # Reserve nothing until the earlier requests are answered, because they may take very long.
        if self.open_streams:
            return False
        size = ORDINARY_BYTES
        if self._body_bytes_left:  # the size is known, unless the body is chunked
            size = len(self._body) + self._body_bytes_left
        account = self.remote.uploads
        if account.has_room(size):
            account.hold(self, size)
            self._is_body_admitted = True
        else:
            # The handler hasn't checked the token yet, so find out now whether a user is waiting.
            self.context.identify(self.remote, self._headers.get("authorization", ""))
            account.wait(self, size, self._body_admitted)
        return self._is_body_admitted

    def _body_admitted(self) -> None:
        self._is_body_admitted = True
        self._input.resume()

    def _parse(self, data: bytes) -> None:
        if self._refused:
            return
        self._head_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            request_end = upgrade.args[0]
            rest = data[request_end:]
            if self._handshake is not None:
                self._upgrade(self._handshake, rest + self._input.take_rest())
            else:
                self._decline_upgrade(rest)
            return
        except httptools.HttpParserError:
            self._refuse(400, "Bad Request")
        if self._head_bytes > self.context.limits.header_list_bytes_max:
            self._refuse(431, "Request Header Fields Too Large")

    def _decline_upgrade(self, rest: bytes) -> None:
        """Serve the current request as plain HTTP/1.1, ignoring its `Upgrade` header. The request
        is parsed again without that header, because the parser skips the body of an upgrade
        request."""
        self._wants_upgrade = False
        method = self._parser.get_method().decode("latin-1")
        if method == "CONNECT":
            self._refuse(405, "Method Not Allowed")
            return
        headers = {name: value for name, value in self._headers.items() if name != "upgrade"}
        options = [part.strip() for part in headers.pop("connection", "").split(",", OPTIONS_MAX)]
        headers["connection"] = ", ".join(part for part in options if part.lower() != "upgrade")
        head = _head(f"{method} {self._url.decode('latin-1')}", self._parser, headers)
        self._parser = httptools.HttpRequestParser(self)
        self._input.push_back(head + rest)

    def eof_received(self) -> bool | None:
        if self._stream is not None:
            self._stream.fail()
        # EOF usually means that the client has disconnected, but it may have closed only its
        # sending side and still wait for responses. So stop a streamed response at once, and give
        # other responses a limited time.
        self._draining = True
        # Returning False closes the connection. TLS always closes, because it can't half-close.
        if self._is_streaming or not self.open_streams or self.remote.is_tls:
            return False
        seconds = self.context.limits.http_half_closed_seconds
        self._half_closed_timer = self.context.loop.call_later(seconds, self.transport.close)
        return True

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def connection_lost(self, error: Exception | None) -> None:
        self._queue.clear()
        self.remote.uploads.release(self)
        # Break the reference cycles. Garbage collections are rare, so the cycles would keep the
        # TLS buffers in memory for hours.
        self._input.close()
        self._parser = httptools.HttpRequestParser(None)
        if self._stream is not None:
            self._stream.fail()
        for timer in (self._idle_timer, self._half_closed_timer):
            if timer is not None:
                timer.cancel()
        if self._task is not None:
            self._task.cancel()
        self._reset_message()
        self.context.lost(self)

    # httptools callbacks

    def _reset_message(self) -> None:
        self._url = b""
        self._fields: dict[str, list[str]] = {}
        self._headers: dict[str, str] = {}
        self._body = bytearray()
        self._body_bytes_left = 0
        self._fields_bytes = 0
        self._field_count = 0

    def on_message_begin(self) -> None:
        self._reset_message()

    def on_url(self, url: bytes) -> None:
        self._url += url
        self._count_field(len(url))

    def on_header(self, name: bytes, value: bytes) -> None:
        self._field_count += 1
        self.context.memory.record_growth(FIELD_BYTES)
        self._count_field(len(name) + len(value) + 4)  # 4 for ": " and CRLF
        self._fields.setdefault(name.decode("latin-1").lower(), []).append(value.decode("latin-1"))

    def on_headers_complete(self) -> None:
        self.context.unused.discard(self)
        self._head_bytes = 0
        if self._refused:
            return
        self._headers = {name: ", ".join(values) for name, values in self._fields.items()}
        serves_websockets = self.context.websocket_refusal is not None
        if serves_websockets and not self.open_streams:
            request = self._request(b"", None)
            if _is_websocket_handshake(request):
                self._handshake = request
                return
        self._wants_upgrade = self._parser.should_upgrade()
        if self._wants_upgrade:
            return
        length = self._headers.get("content-length", "")
        limits = self.context.limits
        method = self._parser.get_method().decode("latin-1")
        path = self._url.partition(b"?")[0].decode("latin-1")
        streamed = self.context.wants_body_stream(method, path)
        self._body_bytes_left = int(length or 0)  # validated by the parser
        if self._body_bytes_left > limits.http_body_bytes_max and not streamed:
            self._refuse(413, "Request Entity Too Large")
            return
        if self._headers.get("expect", "").lower() == "100-continue" and not self.open_streams:
            self.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        if streamed:
            self._stream = BodyStream(self._on_body_read)
            self._enqueue(self._request(b"", self._stream))

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        self._body_bytes_left = max(0, self._body_bytes_left - len(body))
        if self._stream is not None:
            self._stream.feed(body)
            return
        if len(self._body) + len(body) > self.context.limits.http_body_bytes_max:
            self._refuse(413, "Request Entity Too Large")
        if not self._refused:
            self._body += body

    def on_message_complete(self) -> None:
        self._head_bytes = 0
        if self._handshake is not None or self._wants_upgrade:
            return
        if self._stream is not None:
            self._stream.end()
            if self._unanswered_sizes:
                self._unanswered_sizes[-1] += self._stream.memory_bytes
            self._stream = None
        elif not self._refused:
            self._enqueue(self._request(bytes(self._body), None))
        self._body = bytearray()
        self._is_body_admitted = False

    def _count_field(self, size: int) -> None:
        self._fields_bytes += size
        limits = self.context.limits
        if (
            self._fields_bytes > limits.header_list_bytes_max
            or self._field_count > limits.header_fields_max
            or len(self._url) > limits.target_bytes_max
        ):
            self._refuse(431, "Request Header Fields Too Large")

    def _on_body_read(self, size: int) -> None:
        if self._stream is not None and (
            self._stream.held_bytes <= self.context.limits.stream_window_bytes // 2
        ):
            self._input.resume()

    def _request(self, body: bytes, chunks: BodyStream | None) -> HttpRequest:
        path, _, query = self._url.decode("latin-1").partition("?")
        if not path.startswith("/") and "://" in path:  # absolute form, as proxies send it
            _, _, host_and_path = path.partition("://")
            _, _, relative_path = host_and_path.partition("/")
            path = "/" + relative_path
        method = self._parser.get_method().decode("latin-1")
        return HttpRequest(method, path, query, self._headers, body, self.remote, chunks)

    def _upgrade(self, request: HttpRequest, rest: bytes) -> None:
        """Switch this connection to WebSocket; `rest` is the input after the request. The WebSocket
        module is imported in a thread on first use, because that takes 50 ms."""
        if self.context.has_websocket_module:
            self._become_websocket(request, rest)
            return

        def imported(future: asyncio.Future[ModuleType]) -> None:
            future.result()
            self.context.has_websocket_module = True
            if not self.transport.is_closing():
                self.transport.resume_reading()
                self._become_websocket(request, rest)

        self.transport.pause_reading()
        importing = self.context.loop.run_in_executor(None, import_module, WEBSOCKET_MODULE)
        importing.add_done_callback(imported)

    def _become_websocket(self, request: HttpRequest, rest: bytes) -> None:
        from kvserver.transport.http1.websocket import (
            WebSocketConnection,
            as_post,
            handshake_fields,
        )

        assert self.context.websocket_refusal is not None
        refusal = self.context.websocket_refusal(as_post(request))
        if refusal is not None:
            self._refused = True
            self._put(refusal, keep_alive=False)
            return
        head = _head("GET /", self._parser, handshake_fields(request))
        socket = WebSocketConnection(self.context, self.transport, request, head)
        self.context.opened(socket)
        self.connection_lost(None)
        self.transport.set_protocol(socket)
        if rest:
            socket.data_received(rest)

    # Responses

    def _refuse(self, status: int, message: str) -> None:
        """Send an HTTP error response, and stop reading from the connection."""
        if not self._refused:
            self._refused = True
            self._put(text_response(status, message), keep_alive=False)

    def _enqueue(self, request: HttpRequest) -> None:
        self._put(request, bool(self._parser.should_keep_alive()))

    def _put(self, item: HttpRequest | HttpResponse, keep_alive: bool) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None
        self._queue.append((item, keep_alive))
        size = self._request_bytes()
        self._unanswered_sizes.append(size)
        self.context.memory.record_growth(size)  # the handler copies the headers and the body
        if self._task is None:
            self._task = self.context.loop.create_task(self._answer_queued())

    def _start_idle_timer(self) -> None:
        seconds = self.context.limits.http_idle_seconds
        self._idle_timer = self.context.loop.call_later(seconds, self.transport.close)

    async def _answer_queued(self) -> None:
        try:
            while self._queue:
                item, keep_alive = self._queue.popleft()
                if not self._queue:
                    self._input.resume()
                await self._turns.begin(item.body if isinstance(item, HttpRequest) else b"")
                # Release the body's reservation, because the handler counts its own memory.
                self.remote.uploads.release(self)
                if not await self._answer(item, keep_alive):
                    self._queue.clear()
                    self.transport.close()
                    return
                self._unanswered_sizes.popleft()
        finally:
            self._task = None
        self._start_idle_timer()
        self._input.resume()  # a large body may have waited for these responses

    async def _answer(self, item: HttpRequest | HttpResponse, keep_alive: bool) -> bool:
        """Send the response for a queued item. Return whether the connection stays open."""
        if isinstance(item, HttpRequest):
            response = await self.context.respond(item)
            head_only = item.method == "HEAD"
        else:
            response = item
            head_only = False
        keep_alive = keep_alive and not self._draining and not self.context.is_draining
        if isinstance(response.body, bytes):
            self._write(self._head(response, head_only, keep_alive) + _body_of(response, head_only))
        else:
            keep_alive = await self._stream_body(response, head_only, keep_alive)
        del response  # free it now, because the memory budget doesn't count it
        await self._writable.wait()
        if isinstance(item, HttpRequest) and item.chunks is not None and self._stream is not None:
            return False  # the handler didn't read the whole body
        return keep_alive

    async def _stream_body(self, response: HttpResponse, head_only: bool, keep_alive: bool) -> bool:
        assert not isinstance(response.body, bytes)
        self.transport.write(self._head(response, head_only, keep_alive))
        self._is_streaming = True
        try:
            if not head_only:
                if response.on_streaming is not None:
                    response.on_streaming(self._write_piece)
                async for piece in response.body:
                    if piece:
                        self._write(b"%x\r\n%b\r\n" % (len(piece), piece))
                    del piece  # free it now, because the memory budget doesn't count it
                    await self._writable.wait()
                self.transport.write(b"0\r\n\r\n")
        except Exception as error:
            self.context.log("error", "http handler failed", {"error": repr(error)})
            return False  # the missing last chunk shows that the body is incomplete
        finally:
            self._is_streaming = False
            await close_body(response.body)
        return keep_alive

    def _head(self, response: HttpResponse, head_only: bool, keep_alive: bool) -> bytes:
        lines = [f"HTTP/1.1 {response.status} {_reason_phrase(response.status)}"]
        headers = response_headers(response, head_only)
        lines += [f"{_title(name)}: {value}" for name, value in headers]
        if not isinstance(response.body, bytes):
            lines.append("Transfer-Encoding: chunked")
        if not keep_alive:
            lines.append("Connection: close")
        return "\r\n".join([*lines, "", ""]).encode("latin-1", "replace")

    def _write(self, data: bytes) -> None:
        self._socket.write(data, is_streaming=self._is_streaming)

    def _write_piece(self, piece: bytes) -> bool:
        """Write a chunk of a streamed response now. Return False if the socket is not ready."""
        # Hot path: runs for every message between members.
        if not (self._is_streaming and self._writable.is_set()) or self.transport.is_closing():
            return False
        self.transport.write(b"%x\r\n%b\r\n" % (len(piece), piece))
        return True


def _reason_phrase(status: int) -> str:
    try:
        return HTTPStatus(status).phrase
    except ValueError:
        return "Unknown"


def _is_websocket_handshake(request: HttpRequest) -> bool:
    upgrade = request.headers.get("upgrade", "")
    return request.method == "GET" and upgrade.lower() == "websocket"


def _head(line: str, parser: httptools.HttpRequestParser, headers: Mapping[str, str]) -> bytes:
    """Serialize a parsed request's first line and headers back to bytes."""
    lines = [f"{line} HTTP/{parser.get_http_version()}"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    return "\r\n".join([*lines, "", ""]).encode("latin-1")


def _body_of(response: HttpResponse, head_only: bool) -> bytes:
    omits_body = head_only or response.status in BODILESS
    assert isinstance(response.body, bytes)
    return b"" if omits_body else response.body


def _title(name: str) -> str:
    return "-".join(part.capitalize() for part in name.split("-"))
