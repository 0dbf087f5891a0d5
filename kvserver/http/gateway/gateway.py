"""Translates JSON requests to handler calls, and replies to JSON (spec/wire-api.md §4.2, §4.3).

A stream's HTTP status depends on its first message, so nothing is sent before that. Used only on
the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable

from google.protobuf.message import Message

from kvserver.errors import Code, RequestError
from kvserver.http.gateway import responses
from kvserver.http.gateway.bindings import Binding, bindings
from kvserver.http.gateway.json_decoder import JsonSplitter, decode
from kvserver.http.gateway.json_encoder import encode_in_slices
from kvserver.http.gateway.metadata import metadata_of, timeout_of
from kvserver.http.gateway.responses import JsonLines
from kvserver.platform.scheduler import WorkQueue
from kvserver.rpc.local_call import LocalCall, LocalStream, Log, status_of
from kvserver.transport import HttpRequest, HttpResponse, Method, RpcError
from kvserver.transport.grpc.deadlines import TIMER_SECONDS
from kvserver.transport.grpc.framing import too_large
from kvserver.wire.decoding import decode_trusted

JSON_BYTES_PER_BYTE = 2
"""Ratio of a message's JSON size to its binary size, due to base64 and field names."""

REQUESTS_PER_TURN = 16
"""How many requests of one stream are processed before other work on the event loop may run."""


class Gateway:
    """The JSON gateway: translates HTTP requests for paths below /v3/ to gRPC handler calls."""

    def __init__(self, methods: Iterable[Method], queue: WorkQueue, log: Log) -> None:
        self._queue = queue
        self._bindings = bindings(methods)
        self._log = log

    def wants_body_stream(self, path: str) -> bool:
        """Whether requests on this path are answered while their body still arrives."""
        binding = self._bindings.get(path)
        return binding is not None and binding.is_stream

    async def answer(self, path: str, request: HttpRequest) -> HttpResponse:
        binding = self._bindings.get(path)
        if binding is None:
            return responses.refusal(Code.NOT_FOUND, "Not Found")
        if request.method != "POST":
            return responses.refusal(Code.UNIMPLEMENTED, "Method Not Allowed")
        try:
            if binding.is_stream:
                return await self._stream(binding, request)
            return await self._unary(binding, request)
        except Exception as error:
            return responses.refusal(*status_of(error, binding.method.path, self._log))

    # -- unary

    async def _unary(self, binding: Binding, request: HttpRequest) -> HttpResponse:
        seconds = _timer_seconds(request)
        body = _request(binding, request.body)
        call = LocalCall(metadata_of(request), request.remote, binding.method)
        if seconds is not None:
            call.deadline = asyncio.get_running_loop().time() + seconds
        reply = await call.run(body)
        json = await encode_in_slices(decode_trusted(binding.response, reply)[0], self._queue)
        return HttpResponse(200, responses.OK_HEADERS, json)

    # -- streams

    async def _stream(self, binding: Binding, request: HttpRequest) -> HttpResponse:
        seconds = _timer_seconds(request)
        requests = _requests(binding, request, self._queue)
        first = await anext(requests, None)
        if first is None and not binding.is_client_streaming:
            first = b""
        rest = requests if binding.is_client_streaming else None
        stream = LocalStream(
            metadata_of(request), request.remote, _chain(first, rest), binding.method
        )
        lines = JsonLines(stream, binding.response, self._log)
        stream.start(binding.method.handler(stream), seconds)
        try:
            return await lines.response()
        except BaseException:
            stream.close()
            raise


def _timer_seconds(request: HttpRequest) -> float | None:
    """Return the delay of a timer that fires no earlier than the request's timeout."""
    seconds = timeout_of(request)
    return None if seconds is None else seconds + 2 * TIMER_SECONDS


def _request(binding: Binding, json: bytes) -> bytes:
    """Convert a JSON request to protobuf bytes. Raises `RequestError` or `RpcError`."""
    size_max = binding.method.request_bytes_max
    if len(json) > size_max * JSON_BYTES_PER_BYTE:
        raise too_large(len(json), size_max * JSON_BYTES_PER_BYTE)
    message: Message = decode(binding.request, json)
    body = message.SerializeToString()
    if len(body) > size_max:
        raise too_large(len(body), size_max)
    return body


async def _requests(
    binding: Binding, request: HttpRequest, queue: WorkQueue
) -> AsyncIterator[bytes]:
    """Yield each JSON request in a streamed HTTP body, converted to protobuf bytes. If the first
    request is invalid, raise an error. If a later request is invalid, just stop, because the HTTP
    response has already begun."""
    splitter = JsonSplitter(binding.method.request_bytes_max * JSON_BYTES_PER_BYTE)
    is_first = True
    try:
        async for piece in _pieces(request):
            for number, json in enumerate(splitter.feed(piece), 1):
                yield _request(binding, json)
                is_first = False
                if number % REQUESTS_PER_TURN == 0:
                    await queue.next_turn()  # a piece may hold thousands
        splitter.end()
    except ConnectionResetError:
        return
    except (RequestError, RpcError):
        if is_first:
            raise


async def _pieces(request: HttpRequest) -> AsyncIterator[bytes]:
    if request.chunks is None:
        yield request.body
        return
    async for piece in request.chunks:
        yield piece


async def _chain(first: bytes | None, rest: AsyncIterator[bytes] | None) -> AsyncIterator[bytes]:
    if first is not None:
        yield first
    if rest is not None:
        async for body in rest:
            yield body
