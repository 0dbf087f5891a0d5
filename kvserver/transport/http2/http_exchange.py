"""Serves a plain HTTP request (not gRPC) on an HTTP/2 stream (spec/wire-api.md §3.4)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from kvserver.transport.body_stream import BodyStream
from kvserver.transport.errors import FLOW_CONTROL_ERROR, INTERNAL_ERROR
from kvserver.transport.http2 import frames, hpack_encoder
from kvserver.transport.http2.request_head import RequestHead
from kvserver.transport.http2.stream import Http2Stream
from kvserver.transport.http2.stream_table import StreamTable
from kvserver.transport.http_message import (
    BODILESS,
    HttpRequest,
    HttpResponse,
    close_body_after,
    response_headers,
    text_response,
)
from kvserver.transport.memory_share import ORDINARY_BYTES, SMALL_BYTES


class HttpExchange(Http2Stream):
    """One plain HTTP request and its response on an HTTP/2 stream."""

    _task: asyncio.Task[None] | None = None
    _chunks: BodyStream | None = None
    _uses_memory_budget = False
    """Whether the request's body has memory reserved, or waits for it."""
    _is_waiting_for_memory = False

    def __init__(self, table: StreamTable, stream_id: int, head: RequestHead) -> None:
        super().__init__(stream_id, head, table.writer.initial_window)
        self.table = table
        self.context = table.context
        self.context.memory.record_growth(head.memory_bytes)
        self._body = bytearray()
        self._drained = asyncio.Event()
        pseudo = {name: value.decode("latin-1") for name, value in self.head.fields}
        self._method = pseudo[b":method"]
        target = pseudo[b":path"]
        self._path, _, self._query = target.partition("?")

    def start(self, ended: bool) -> None:
        if self.context.wants_body_stream(self._method, self._path):
            self.table.widen_window(self)
            self._chunks = BodyStream(lambda size: self.table.consumed(self, size))
            self._run(b"")
        if ended:
            self.ended = True
            self.data(b"", True)

    def data(self, payload: bytes, ended: bool) -> None:
        if self.done:
            return
        if self._chunks is not None:
            self._chunks.feed(payload)
            if ended:
                self._chunks.end()
            return
        limits = self.table.limits
        self._body += payload
        if len(self._body) > limits.http_body_bytes_max:
            self._send_whole(text_response(413, "Request Entity Too Large"))
            return
        # A large body needs a reservation in the memory budget. Until it has one, the client may
        # only fill the stream's initial flow-control window.
        if self._is_waiting_for_memory:
            if len(self._body) > frames.WINDOW_BYTES_DEFAULT:
                self.table.reset(self, FLOW_CONTROL_ERROR)
        elif not self._uses_memory_budget and len(self._body) > SMALL_BYTES:
            self._uses_memory_budget = True
            self._is_waiting_for_memory = True
            size = self.head.content_length or ORDINARY_BYTES
            self.table.reserve(
                self, min(size, limits.http_body_bytes_max), self._on_memory_reserved
            )
        elif ended:
            self._run(bytes(self._body))

    def _on_memory_reserved(self) -> None:
        self._is_waiting_for_memory = False
        if self.ended:
            self._run(bytes(self._body))
        else:
            size = min(self.table.limits.http_body_bytes_max, frames.WINDOW_BYTES_MAX // 2)
            self.table.writer.emit(frames.window_update(self.stream_id, size))

    def request_bytes(self) -> int:
        """Return the memory of the request's body and of its decoded copy of the headers."""
        streamed = 0 if self._chunks is None else self._chunks.memory_bytes
        return self.head.memory_bytes + 2 * len(self._body) + streamed

    def closed(self) -> None:
        self.cancelled = True
        self.done = True
        self._release_request()
        if self._task is not None:
            self._task.cancel()
            self._task = None  # avoid a reference cycle through the task's traceback

    def take(self, size: int) -> list[bytes | memoryview]:
        parts = super().take(size)
        if self.queued_bytes <= self.table.high_water_bytes // 4:
            self._drained.set()
        return parts

    def drained(self) -> None:
        if self.trailers is not None:
            self.table.finish(self, self.trailers)

    def _release_request(self) -> None:
        self.table.end_reservation(self)
        self._body = bytearray()
        if self._chunks is not None:
            self._chunks.fail()
        self._drained.set()

    def _run(self, body: bytes) -> None:
        fields: dict[str, list[str]] = {}
        for name, value in self.head.fields:
            key = name.decode("latin-1")
            text = value.decode("latin-1")
            if key == ":authority":
                key = "host"
            if not key.startswith(":"):
                fields.setdefault(key, []).append(text)
        headers = {key: ", ".join(texts) for key, texts in fields.items()}
        request = HttpRequest(
            self._method, self._path, self._query, headers, body, self.table.remote, self._chunks
        )
        self.context.turns.charge_task()
        self._task = self.context.loop.create_task(self._serve(request))

    async def _serve(self, request: HttpRequest) -> None:
        await self.table.handlers.begin(request.body)
        # Release the body's reservation, because the handler counts its own memory.
        self.table.end_reservation(self)
        response = await self.context.respond(request)
        if isinstance(response.body, bytes):
            self._send_whole(response)
            return
        try:
            await close_body_after(self._send_stream(response, response.body), response.body)
        except Exception as error:
            self.context.log(
                "error", "http handler failed", {"path": self._path, "error": repr(error)}
            )
            if not self.done:
                self.table.reset(self, INTERNAL_ERROR)
            return
        self._end()

    async def _send_stream(self, response: HttpResponse, body: AsyncIterator[bytes]) -> None:
        self.is_streaming = True
        self._send_head(response)
        async for piece in body:
            if piece:
                self.table.writer.enqueue(self, [piece])
            del piece  # free it once it is sent, because the memory budget then stops counting it
            if self.queued_bytes > self.table.high_water_bytes:
                self._drained.clear()
                await self._drained.wait()

    def _send_head(self, response: HttpResponse, end_stream: bool = False) -> None:
        fields = [
            (name.encode("latin-1"), value.encode("latin-1", "replace"))
            for name, value in response_headers(response, self._method == "HEAD")
            if name not in ("connection", "transfer-encoding")
        ]
        block = hpack_encoder.block(response.status, fields)
        self.table.writer.emit_headers(self.stream_id, block, end_stream)

    def _send_whole(self, response: HttpResponse) -> None:
        if self.done:
            return
        body = response.body
        assert isinstance(body, bytes)
        self._send_head(response)
        if body and self._method != "HEAD" and response.status not in BODILESS:
            self.has_large_response = len(body) > ORDINARY_BYTES
            self.table.writer.enqueue(self, [body])
        self._end()

    def _end(self) -> None:
        if not self.done:
            self.done = True
            self._release_request()
            self.table.finish(self, b"")
