"""Converts gRPC statuses and streams to the HTTP responses of etcd 3.6 (spec/wire-api.md §4.3,
§4.4)."""

from __future__ import annotations

import json
from typing import Any

from google.protobuf.message import Message

from kvserver.errors import Code
from kvserver.http.gateway.json_encoder import encode_in_slices
from kvserver.platform.scheduler import WorkQueue
from kvserver.rpc.local_call import RESPONSE_COPIES, LocalStream, Log, status_of
from kvserver.transport import HttpResponse
from kvserver.transport.http_message import JSON_HEADERS
from kvserver.transport.memory_share import MemoryAccount
from kvserver.wire.decoding import decode_trusted

IMMEDIATE_BYTES_MAX = 8 * 1024
"""A reply up to this size is converted to JSON without first letting other work run."""

OK_HEADERS = JSON_HEADERS | {"Grpc-Metadata-Content-Type": "application/grpc"}

HTTP_STATUS: dict[int, int] = {
    Code.CANCELLED: 499,
    Code.UNKNOWN: 500,
    Code.INVALID_ARGUMENT: 400,
    Code.DEADLINE_EXCEEDED: 504,
    Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409,
    Code.PERMISSION_DENIED: 403,
    Code.UNAUTHENTICATED: 401,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.FAILED_PRECONDITION: 400,
    Code.ABORTED: 409,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.INTERNAL: 500,
    Code.UNAVAILABLE: 503,
    Code.DATA_LOSS: 500,
}


def refusal(code: int, message: str, status: int | None = None) -> HttpResponse:
    """Build the error response for the gRPC status `code`. `status` overrides the HTTP status."""
    headers = JSON_HEADERS
    if code == Code.UNAUTHENTICATED:
        headers = JSON_HEADERS | {"WWW-Authenticate": message}
    body = _dump({"code": int(code), "message": message})
    return HttpResponse(status or HTTP_STATUS.get(code, 500), headers, body)


def stream_error(code: int, message: str) -> bytes:
    """Encode a gRPC error as the last JSON line of a streamed response."""
    return _dump({"error": {"code": int(code), "message": message}}) + b"\n"


def refused_stream(code: int, message: str) -> HttpResponse:
    """Build the response for a stream that failed before its first message."""
    return HttpResponse(HTTP_STATUS.get(code, 500), JSON_HEADERS, stream_error(code, message))


def _dump(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()


async def to_json(
    kind: type[Message], parts: list[bytes], account: MemoryAccount, queue: WorkQueue
) -> bytes:
    """Convert the protobuf reply in `parts` to JSON.

    The reply counts against the client's memory budget (`account`) only during the conversion. So
    that no memory goes uncounted, the caller must pass the result to the transport without an
    `await` in between, and must not keep the result."""
    size = sum(map(len, parts))
    owner = object()
    account.hold(owner, size * RESPONSE_COPIES)
    try:
        # Let other work run before a large conversion, because one watch event can cause a
        # conversion on thousands of streams.
        if size > IMMEDIATE_BYTES_MAX:
            await queue.next_turn()
        message, _ = decode_trusted(kind, b"".join(parts))
        return await encode_in_slices(message, queue)
    finally:
        account.release(owner)


class JsonLines:
    """A streamed response body with one JSON object per line. Closing it, or a client disconnect,
    cancels the call."""

    def __init__(
        self, stream: LocalStream, response: type[Message], queue: WorkQueue, log: Log
    ) -> None:
        self._queue = queue
        self._stream = stream
        self._response = response
        self._log = log
        self._first = b""
        self._is_over = False

    async def response(self) -> HttpResponse:
        """Wait for the stream's first message or error, then return the HTTP response."""
        try:
            parts = await self._stream.take()
        except Exception as error:
            return refused_stream(*self._status(error))
        if parts is None:
            return HttpResponse(200, JSON_HEADERS, b"")
        self._first = await self._line(parts)
        return HttpResponse(200, OK_HEADERS, self)

    def __aiter__(self) -> JsonLines:
        return self

    async def __anext__(self) -> bytes:
        if self._is_over:
            raise StopAsyncIteration
        if self._first:
            line = self._first
            self._first = b""
            return line
        try:
            parts = await self._stream.take()
        except Exception as error:
            self._is_over = True
            return stream_error(*self._status(error))
        if parts is None:
            raise StopAsyncIteration
        return await self._line(parts)

    async def aclose(self) -> None:
        self._stream.close()

    async def _line(self, parts: list[bytes]) -> bytes:
        result = await to_json(self._response, parts, self._stream.remote.streams, self._queue)
        return b'{"result":%b}\n' % result

    def _status(self, error: Exception) -> tuple[int, str]:
        assert self._stream.method is not None
        return status_of(error, self._stream.method.path, self._log)
