"""Limits the memory and the open files of HTTP connections that wait for their client."""

from __future__ import annotations

from typing import Any

from daphne.http_protocol import HTTPFactory
from django.http import response
from twisted.web.http import HTTPChannel

from console.serving.bodies import MIB, BodyRequest
from kvserver.platform.process_limits import raise_limit

WAITING_MAX = 1024
WAITING_HEADER_BYTES_MAX = 16 * MIB
BLOCKED_MAX = 128
"""Each connection whose send buffer is full holds a response and a thread."""

PIPELINED_BYTES_MAX = 256 * 1024
"""Twisted buffers input that arrives during a response, without a limit if that isn't read."""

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


class WaitingConnections:
    """Connections that wait for their client to send or to read data. At a limit, one of them
    is closed. Rejecting new connections instead would let one client lock out all others."""

    def __init__(self, count_max: int) -> None:
        self._count_max = count_max
        self._header_bytes: dict[Connection, int] = {}  # the least recently active comes first
        self._total_bytes = 0

    def update(self, connection: Connection, header_bytes: int) -> None:
        self.discard(connection)
        self._header_bytes[connection] = header_bytes
        self._total_bytes += header_bytes
        if len(self._header_bytes) > self._count_max:
            self._close(next(iter(self._header_bytes)))
        while self._total_bytes > WAITING_HEADER_BYTES_MAX:
            self._close(max(self._header_bytes, key=self._header_bytes.__getitem__))

    def discard(self, connection: Connection) -> None:
        self._total_bytes -= self._header_bytes.pop(connection, 0)

    def _close(self, connection: Connection) -> None:
        self.discard(connection)
        connection.transport.abortConnection()


class Connection(HTTPChannel):
    """An HTTP/1.1 connection that allows long URLs and reports to `WaitingConnections`."""

    MAX_LENGTH = URL_BYTES_MAX
    totalHeadersSize = 3 * URL_BYTES_MAX  # Referer and HX-Current-URL repeat the URL
    factory: Any
    transport: Any
    _path: Any
    _is_refused = False

    def connectionMade(self) -> None:
        super().connectionMade()  # type: ignore[no-untyped-call]
        self._report()

    def dataReceived(self, data: bytes) -> None:
        if not self._is_refused:
            super().dataReceived(data)  # type: ignore[no-untyped-call]
            self._report()

    def lineReceived(self, line: bytes) -> None:
        if line.startswith((b" ", b"\t")):  # obsolete line folding takes quadratic time
            self._respondToBadRequestAndDisconnect()  # type: ignore[no-untyped-call]
        else:
            super().lineReceived(line)  # type: ignore[no-untyped-call]

    def rawDataReceived(self, data: bytes) -> None:
        super().rawDataReceived(data)
        if sum(map(len, self._dataBuffer)) > PIPELINED_BYTES_MAX:
            self._dataBuffer.clear()
            self.transport.abortConnection()

    def headerReceived(self, line: bytes) -> bool:
        if self._is_expensive(line):
            self._respondToBadRequestAndDisconnect()  # type: ignore[no-untyped-call]
            return False
        return bool(super().headerReceived(line))  # type: ignore[no-untyped-call]

    def pauseProducing(self) -> None:
        super().pauseProducing()  # type: ignore[no-untyped-call]
        self.factory.blocked.update(self, 0)

    def resumeProducing(self) -> None:
        self.factory.blocked.discard(self)
        super().resumeProducing()  # type: ignore[no-untyped-call]

    def stopProducing(self) -> None:
        self.factory.blocked.discard(self)  # `connectionLost` isn't called for a WebSocket
        super().stopProducing()  # type: ignore[no-untyped-call]

    def requestDone(self, request: Any) -> None:
        super().requestDone(request)  # type: ignore[no-untyped-call]
        self._report()

    def connectionLost(self, reason: Any = None) -> None:
        self.factory.waiting.discard(self)
        self.factory.blocked.discard(self)
        super().connectionLost(reason)  # type: ignore[no-untyped-call]
        # A reference cycle would keep this memory until the next garbage collection.
        self._buffer = self._path = self._HTTPChannel__header = b""
        self._transferDecoder = None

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

    def _report(self) -> None:
        if self._handlingRequest:  # stays true for a WebSocket
            self.factory.waiting.discard(self)
        else:
            self.factory.waiting.update(self, self._receivedHeaderSize + len(self._buffer))


class ConnectionFactory(HTTPFactory):
    protocol = Connection

    def __init__(self, server: Any) -> None:
        super().__init__(server)
        # With a socket and a body file each, waiting connections use at most half of the files.
        self.waiting = WaitingConnections(min(WAITING_MAX, raise_limit() // 4))
        self.blocked = WaitingConnections(BLOCKED_MAX)

    def buildProtocol(self, addr: Any) -> Any:
        protocol = super().buildProtocol(addr)
        protocol.requestFactory = BodyRequest
        return protocol
