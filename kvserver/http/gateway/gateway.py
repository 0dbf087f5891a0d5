"""Serves the JSON gateway, through which HTTP clients such as curl call the gRPC API.

Each JSON request is converted to protobuf and passed to the method's gRPC handler. The reply is
converted back to JSON (spec/wire-api.md §4.2, §4.3). A streaming call sends no HTTP headers until
its first reply or error, which decides the HTTP status. Used only on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable

from google.protobuf.message import Message

from kvserver.errors import Code, RequestError
from kvserver.http.gateway import responses
from kvserver.http.gateway.bindings import Binding, bindings
from kvserver.http.gateway.json_decoder import JsonSplitter, decode
from kvserver.http.gateway.metadata import metadata_of, timeout_of
from kvserver.http.gateway.responses import JsonLines, to_json
from kvserver.platform.scheduler import WorkQueue
from kvserver.rpc.access import Access
from kvserver.rpc.local_call import LocalCall, LocalStream, Log, status_of
from kvserver.transport import HttpRequest, HttpResponse, Method, RpcError
from kvserver.transport.grpc.deadlines import TIMER_RESOLUTION_SECONDS
from kvserver.transport.grpc.framing import too_large
from kvserver.transport.memory_share import SMALL_BYTES

JSON_BYTES_PER_BYTE = 2
"""Ratio of a message's JSON size to its binary size, due to base64 and field names."""

BYTES_PER_TURN = 1024
"""How much of a stream's body is processed before other work on the event loop may run."""
REQUEST_COST_BYTES = 64
"""Each request of a stream counts towards `BYTES_PER_TURN` with this many additional bytes."""


class Gateway:
    """The JSON gateway: translates HTTP requests for paths below /v3/ to gRPC handler calls."""

    def __init__(
        self,
        methods: Iterable[Method],
        access: Access,
        queue: WorkQueue,
        log: Log,
        txn_ops_max: int,
        *,
        cert_auth: bool,
    ) -> None:
        """With `cert_auth`, client certificates identify users. `HttpAccessControl` must then keep
        web pages out."""
        self._cert_auth = cert_auth
        self._access = access
        self._queue = queue
        self._txn_ops_max = txn_ops_max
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
        call = LocalCall(metadata_of(request, self._cert_auth), request.remote, binding.method)
        try:
            if len(request.body) > SMALL_BYTES:
                await _reserve_memory(call, len(request.body))
            if binding.method.is_task:
                # An async handler may wait for another request, which may be waiting for memory.
                # For example, an election's Campaign waits for another client's Resign. Release the
                # reserved memory now, to avoid this deadlock.
                request.remote.requests.release(call)
            body = await self._to_protobuf(binding, call, request.body)
            if seconds is not None:
                call.deadline = asyncio.get_running_loop().time() + seconds
            reply = await call.run(body)
        finally:
            request.remote.requests.release(call)
        json = await to_json(binding.response, [reply], request.remote.responses, self._queue)
        return HttpResponse(200, responses.OK_HEADERS, json)

    # -- streams

    async def _stream(self, binding: Binding, request: HttpRequest) -> HttpResponse:
        seconds = _timer_seconds(request)
        requests = self._requests(binding, request)
        first = await anext(requests, None)
        if first is None and not binding.is_client_streaming:
            first = b""
        rest = requests if binding.is_client_streaming else None
        stream = LocalStream(
            metadata_of(request, self._cert_auth),
            request.remote,
            _chain(first, rest),
            binding.method,
        )
        lines = JsonLines(stream, binding.response, self._queue, self._log)
        stream.start(binding.method.handler(stream), seconds)
        try:
            return await lines.response()
        except BaseException:
            stream.close()
            raise

    async def _requests(self, binding: Binding, request: HttpRequest) -> AsyncIterator[bytes]:
        """Yield each JSON request in a streamed HTTP body, converted to protobuf bytes. If the
        first request is invalid, raise an error. If a later request is invalid, just stop, because
        the HTTP response has already begun."""
        remote = request.remote
        caller = LocalCall(metadata_of(request, self._cert_auth), remote)
        splitter = JsonSplitter(binding.method.request_bytes_max * JSON_BYTES_PER_BYTE)
        is_first = True
        bytes_in_turn = 0
        held_bytes = 0

        def set_held_bytes(size: int) -> None:
            """Count `size` bytes of buffered JSON as memory that the connection uses."""
            nonlocal held_bytes
            remote.request_bytes += size - held_bytes
            held_bytes = size

        try:
            async for piece in _chain(request.body, request.chunks):
                for start in range(0, len(piece), BYTES_PER_TURN):
                    set_held_bytes(len(piece) + splitter.held_bytes)
                    part = piece[start : start + BYTES_PER_TURN]
                    bytes_in_turn += len(part)
                    for json in splitter.feed(part):
                        yield await self._to_protobuf(binding, caller, json)
                        is_first = False
                        bytes_in_turn += REQUEST_COST_BYTES
                        if bytes_in_turn >= BYTES_PER_TURN:
                            bytes_in_turn = 0
                            await self._queue.next_turn()
                    if bytes_in_turn >= BYTES_PER_TURN:
                        bytes_in_turn = 0
                        await self._queue.next_turn()
                # Free this memory, because the stream may now be idle for a long time.
                piece = b""
                json = b""
                set_held_bytes(splitter.held_bytes)
            splitter.end()
        except ConnectionResetError:
            return
        except (RequestError, RpcError):
            if is_first:
                raise
        finally:
            set_held_bytes(0)

    async def _to_protobuf(self, binding: Binding, caller: LocalCall, json: bytes) -> bytes:
        """Convert a JSON request to protobuf bytes. Raises `RequestError` or `RpcError` if the
        request is invalid, or larger than the caller may send."""
        size_max = binding.method.request_bytes_max
        if len(json) > size_max * JSON_BYTES_PER_BYTE:
            raise too_large(len(json), size_max * JSON_BYTES_PER_BYTE)
        await self._access.admit_size(caller, len(json) // JSON_BYTES_PER_BYTE)
        message: Message = decode(binding.request, json, self._txn_ops_max)
        body = message.SerializeToString()
        if len(body) > size_max:
            raise too_large(len(body), size_max)
        return body


async def _reserve_memory(call: LocalCall, size: int) -> None:
    """Wait until the memory budget has room to handle a request of `size` bytes. During the wait,
    the budget counts the request as an upload."""
    call.remote.uploads.hold(call, size)
    try:
        await call.remote.requests.reserve(call, size)
    finally:
        call.remote.uploads.release(call)


def _timer_seconds(request: HttpRequest) -> float | None:
    """Return the request's timeout plus a small margin, because timers can fire slightly early.
    Return None if the request has no timeout."""
    seconds = timeout_of(request)
    return None if seconds is None else seconds + 2 * TIMER_RESOLUTION_SECONDS


async def _chain(first: bytes | None, rest: AsyncIterator[bytes] | None) -> AsyncIterator[bytes]:
    if first is not None:
        yield first
        # Free each body at once, because the stream may then be idle for a long time.
        del first
    if rest is not None:
        async for body in rest:
            yield body
            del body
