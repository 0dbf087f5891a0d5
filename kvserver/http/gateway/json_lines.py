"""Writes the replies of a stream as one JSON object per line (spec/wire-api.md §4.3)."""

from __future__ import annotations

from google.protobuf.message import Message

from kvserver.http.gateway import responses
from kvserver.http.gateway.json_encoder import encode
from kvserver.rpc.local_call import LocalStream, Log, status_of
from kvserver.transport import HttpResponse
from kvserver.transport.http_message import JSON_HEADERS


class JsonLines:
    """A streamed response body. Closing it, or a client disconnect, cancels the call."""

    def __init__(self, stream: LocalStream, response: type[Message], log: Log) -> None:
        self._stream = stream
        self._response = response
        self._log = log
        self._first = b""
        self._is_over = False

    async def response(self) -> HttpResponse:
        """Wait for the stream's first message or error, then return the HTTP response."""
        try:
            body = await self._stream.take()
        except Exception as error:
            return responses.refused_stream(*self._status(error))
        if body is None:
            return HttpResponse(200, JSON_HEADERS, b"")
        self._first = self._line(body)
        return HttpResponse(200, responses.OK_HEADERS, self)

    def __aiter__(self) -> JsonLines:
        return self

    async def __anext__(self) -> bytes:
        if self._is_over:
            raise StopAsyncIteration
        if self._first:
            line, self._first = self._first, b""
            return line
        try:
            body = await self._stream.take()
        except Exception as error:
            self._is_over = True
            return responses.stream_error(*self._status(error))
        if body is None:
            raise StopAsyncIteration
        return self._line(body)

    async def aclose(self) -> None:
        self._stream.close()

    def _line(self, body: bytes) -> bytes:
        return b'{"result":%b}\n' % encode(self._response.FromString(body))

    def _status(self, error: Exception) -> tuple[int, str]:
        assert self._stream.method is not None
        return status_of(error, self._stream.method.path, self._log)
