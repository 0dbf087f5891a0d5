"""The console's web server: daphne, which is based on Twisted, with three additions.

- A request gets status 413 if its body is too large, 507 if the disk has no space for it, and
  414 if its URL is too long.
- Sending pauses for a slow client, so that a large download isn't buffered in memory.
- The connection closes if a view fails during its response, so that the browser stops waiting.

Importing this module installs daphne's reactor (Twisted's event loop)."""

from __future__ import annotations

import asyncio
from io import BytesIO
from typing import Any

from daphne.http_protocol import WebRequest
from daphne.server import Server
from django.conf import settings
from twisted.web.http import HTTPChannel

from console.domain.disk_space import DISK_FULL, is_disk_full

URL_TOO_LONG = (
    b"HTTP/1.1 414 URI Too Long\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n"
    b"This address is longer than 16 KiB. Use kvctl or etcdctl for keys with such long names.\n"
)


class FlowControl:
    """Tracks whether a connection can take more data. Twisted calls these methods (its push
    producer interface) when the send buffer fills up or empties."""

    def __init__(self) -> None:
        self.is_writable = asyncio.Event()
        self.is_writable.set()

    def pauseProducing(self) -> None:
        self.is_writable.clear()

    def resumeProducing(self) -> None:
        self.is_writable.set()

    def stopProducing(self) -> None:
        self.is_writable.set()


class Request(WebRequest):
    content: Any
    """The body: in memory if it is small, otherwise in a temporary file."""

    def __init__(self, *args: Any) -> None:
        # Django parses forms. Twisted would do so too, in memory and on the event loop.
        super().__init__(*args, parsePOSTFormSubmission=False)
        self.flow = FlowControl()
        self._body_bytes = 0
        self._is_disk_full = False

    def handleContentChunk(self, data: bytes) -> None:
        """Store a part of the request body, or discard it if the body exceeds the size limit or the
        free disk space. The error is sent later, because browsers read no response until they have
        sent the whole body."""
        self._body_bytes += len(data)
        try:
            if self._body_bytes <= settings.DATA_UPLOAD_MAX_MEMORY_SIZE and not self._is_disk_full:
                self.content.write(data)
                self.content.flush()
        except OSError as error:
            if not is_disk_full(error):
                raise
            self._is_disk_full = True
            self.content.raw.close()  # closing the file itself would flush it again
            self.content = BytesIO()

    def process(self) -> None:
        bytes_max = settings.DATA_UPLOAD_MAX_MEMORY_SIZE
        if self._body_bytes > bytes_max:
            text = f"A request can have at most {bytes_max // 2**20} MiB. Nothing was changed."
            self.basic_error(413, b"Content Too Large", text)
        elif self._is_disk_full:
            self.basic_error(507, b"Insufficient Storage", DISK_FULL)
        else:
            super().process()

    def handle_exception(self, exception: BaseException) -> None:
        """Abort the connection after an error in the middle of a response. Earlier errors don't
        arrive here, because Django turns them into error pages."""
        if self.channel is not None:
            self.transport.abortConnection()


class Connection(HTTPChannel):
    totalHeadersSize = 64 * 1024
    """The size limit for a request's headers. A URL with a long key may have 16 KiB, and the
    headers Referer and HX-Current-URL repeat it."""

    requestFactory: Any
    transport: Any

    def connectionMade(self) -> None:
        self.requestFactory = Request  # daphne has assigned its own class
        super().connectionMade()  # type: ignore[no-untyped-call]

    def lineLengthExceeded(self, line: bytes) -> None:
        self.transport.write(URL_TOO_LONG)
        self.transport.loseConnection()


class ConsoleServer(Server):
    def listen_success(self, port: Any) -> None:
        super().listen_success(port)
        self.http_factory.protocol = Connection

    async def handle_reply(self, protocol: Any, message: dict[str, Any]) -> None:
        """Send an ASGI `message` to the client. If more of the response body follows, wait until
        the connection can take more data. For HTTP, `protocol` is the `Request`."""
        if message["type"] != "http.response.body" or protocol.channel is None:
            await super().handle_reply(protocol, message)
        elif message.get("more_body"):
            if not protocol.producer:
                protocol.registerProducer(protocol.flow, True)
            await super().handle_reply(protocol, message)
            await protocol.flow.is_writable.wait()
        else:
            if protocol.producer:
                protocol.unregisterProducer()
            await super().handle_reply(protocol, message)
