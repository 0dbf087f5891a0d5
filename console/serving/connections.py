"""HTTP connections that estimate their memory and report it to the budget (budget.py)."""

from __future__ import annotations

import asyncio
from typing import Any

from daphne.http_protocol import HTTPFactory
from django.conf import settings
from django.http import response
from twisted.web.http import HTTPChannel

from console.serving.bodies import MIB, BodyRequest
from console.serving.budget import MemoryBudget
from kvserver.platform.process_limits import raise_limit

WAITING_MAX = 1024

CONNECTION_BYTES = 64 * 1024
VIEW_BYTES = 3 * MIB
"""A thread, its database connection and a typical response. At most 64 views fit in the budget,
which is within PostgreSQL's default of 100 connections."""

WEBSOCKET_BYTES = 64 * 1024
"""A WebSocket's protocol and handler, which can outlast the connection."""

HEAD_EXPANSION = 40
"""The memory per byte of a URL or header after parsing. Many short cookies need this much."""

FORM_EXPANSION = 8
"""The memory per byte of a form while it is decoded (handler.py)."""

HEADER_NAME_BYTES_MAX = 256
"""Twisted caches 10,000 header names and never frees them."""

CONTENT_TYPE_BYTES_MAX = 1024
"""Django joins all Content-Type headers and parses them on the event loop, in quadratic time."""

URL_BYTES_MAX = 256 * 1024
"""URLs contain keys. By default, twisted drops the connection without a response if a request line
exceeds 16 KiB."""

# Saving a key redirects to its page. Django has no setting for this limit of 16 KiB.
response.MAX_URL_REDIRECT_LENGTH = URL_BYTES_MAX  # type: ignore[attr-defined]

TOO_LONG = (
    b"HTTP/1.1 414 URI Too Long\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n"
    b"This address is longer than %d KiB. Use kvctl or etcdctl for keys with such long names.\n"
) % (URL_BYTES_MAX // 1024)


class Connection(HTTPChannel):
    """An HTTP/1.1 connection that allows long URLs. Each change of its state calls `_report`."""

    MAX_LENGTH = URL_BYTES_MAX
    totalHeadersSize = 3 * URL_BYTES_MAX  # Referer and HX-Current-URL repeat the URL
    factory: Any
    transport: Any
    _is_refused = False
    _is_closed = False
    _request_bytes = 0
    """The memory of the complete request that is queued or being handled."""

    _view_bytes = 0
    """The additional memory of that request once it has started."""

    _response_bytes = 0
    """The response, or the part of a streamed one, that the handler keeps until it is sent."""

    _handler: asyncio.Task[None] | None = None
    _websocket: Any = None
    """The protocol after an upgrade. This connection passes the transport's events on to it."""

    _websocket_input_bytes = 0
    """The bytes received since the WebSocket's handler last had no input left to read."""

    @property
    def _budget(self) -> MemoryBudget:
        budget: MemoryBudget = self.factory.budget
        return budget

    def connectionMade(self) -> None:
        super().connectionMade()  # type: ignore[no-untyped-call]
        self._report()

    def dataReceived(self, data: bytes) -> None:
        if self._websocket is not None:
            self._pass_to_websocket(data)
        elif not self._is_refused:
            super().dataReceived(data)  # type: ignore[no-untyped-call]
        self._report()

    def lineReceived(self, line: bytes) -> None:
        if line.startswith((b" ", b"\t")):  # obsolete line folding takes quadratic time
            self._respondToBadRequestAndDisconnect()  # type: ignore[no-untyped-call]
        else:
            super().lineReceived(line)  # type: ignore[no-untyped-call]

    def headerReceived(self, line: bytes) -> bool:
        if self._is_expensive(line):
            self._respondToBadRequestAndDisconnect()  # type: ignore[no-untyped-call]
            return False
        return bool(super().headerReceived(line))  # type: ignore[no-untyped-call]

    def allContentReceived(self) -> None:
        form_bytes = min(self.requests[-1].held_bytes, settings.DATA_UPLOAD_MAX_MEMORY_SIZE)
        self._request_bytes = HEAD_EXPANSION * self._receivedHeaderSize
        self._view_bytes = VIEW_BYTES + FORM_EXPANSION * form_bytes
        super().allContentReceived()  # type: ignore[no-untyped-call]
        if not self._is_closed:
            self._budget.enqueue(self, self._request_bytes + self._view_bytes)

    def start_request(self) -> None:
        request, budget = self.requests[0], self._budget
        request.start()
        if self.transport.protocol is not self:  # daphne has upgraded the connection
            self._websocket, self.transport.protocol = self.transport.protocol, self
            request, self._view_bytes = self._websocket, WEBSOCKET_BYTES
        self._handler = self.factory.server.handler_of(request)
        if self._handler is not None:
            self._handler.add_done_callback(lambda handler: budget.set_running(handler, 0))
        self._report()

    def set_response_bytes(self, size_bytes: int) -> None:
        self._response_bytes = size_bytes  # reported as soon as the handler waits for the client

    def abort(self) -> None:
        self._close()
        self.transport.abortConnection()

    def pauseProducing(self) -> None:
        super().pauseProducing()  # type: ignore[no-untyped-call]
        self._report()

    def resumeProducing(self) -> None:
        super().resumeProducing()  # type: ignore[no-untyped-call]
        self._report()

    def requestDone(self, request: Any) -> None:
        self._end_request()
        super().requestDone(request)  # type: ignore[no-untyped-call]
        self._report()

    def connectionLost(self, reason: Any = None) -> None:
        self._close()
        if self._websocket is not None:
            self._websocket.connectionLost(reason)
        else:
            super().connectionLost(reason)  # type: ignore[no-untyped-call]

    def lineLengthExceeded(self, line: bytes) -> None:
        # Closing with unread data would reset the connection before the response is read.
        self._is_refused = True
        self.transport.write(TOO_LONG)
        self.setTimeout(1)  # type: ignore[no-untyped-call]

    def _is_expensive(self, header: bytes) -> bool:
        name, _, value = header.partition(b":")
        if name.lower() == b"content-type":
            is_repeated: bool = self.requests[-1].requestHeaders.hasHeader(name)
            return is_repeated or len(value) > CONTENT_TYPE_BYTES_MAX
        return len(name) > HEADER_NAME_BYTES_MAX

    def _pass_to_websocket(self, data: bytes) -> None:
        messages = getattr(self._websocket, "application_queue", None)  # None if rejected
        if messages is not None and messages.empty() and not self._websocket.data:
            self._websocket_input_bytes = 0
        self._websocket_input_bytes += len(data)
        self._websocket.dataReceived(data)

    def _input_bytes(self) -> int:
        unparsed = len(self._buffer) + sum(map(len, self._dataBuffer)) + self._websocket_input_bytes
        return HEAD_EXPANSION * (self._receivedHeaderSize + unparsed)

    def _report(self) -> None:
        if self._is_closed:
            return
        unsent = len(self.transport.dataBuffer) + self.transport._tempDataLen
        held = CONNECTION_BYTES + self._input_bytes() + self._response_bytes + unsent
        if self._handler is None:
            held += self._request_bytes
        elif self._websocket or (self._waitingForTransport and self.requests[0].startedWriting):
            # The client decides how long this handler lasts, so it must not make others wait.
            held += self._request_bytes + self._view_bytes
            self._budget.set_running(self._handler, 0)
        else:
            self._report_running()
        self._budget.set_held(self, held, is_waiting=self._handler is None)

    def _report_running(self) -> None:
        if self._handler is not None and not self._handler.done():
            self._budget.set_running(self._handler, self._request_bytes + self._view_bytes)

    def _end_request(self) -> None:
        """Detach the request from this connection. Its handler counts until it has ended."""
        self._report_running()
        self._budget.add_garbage(self._request_bytes + max(0, self._view_bytes - VIEW_BYTES))
        self._budget.add_garbage(self._response_bytes)
        self._handler = None
        self._request_bytes = self._view_bytes = self._response_bytes = 0

    def _close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._request_bytes += self._websocket_input_bytes  # the handler still has to read it
            self._end_request()
            self._budget.forget(self)
            self._budget.add_garbage(self._input_bytes())


class ConnectionFactory(HTTPFactory):
    protocol = Connection

    def __init__(self, server: Any) -> None:
        super().__init__(server)
        # With a socket and a body file each, waiting connections use at most half of the files.
        self.budget = MemoryBudget(min(WAITING_MAX, raise_limit() // 4))

    def buildProtocol(self, addr: Any) -> Any:
        protocol = super().buildProtocol(addr)
        protocol.requestFactory = BodyRequest
        return protocol
