"""A unary gRPC call: one request message and one response message.

The handler can respond in three ways:

- It returns the encoded response.
- It returns None, and calls `reply` or `fail` later.
- It is a coroutine function, which runs as a task and returns the encoded response.

A large request may have to wait for memory twice (memory_budget.py): before the client may send all
of it, and before the handler runs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from kvserver.transport.errors import FLOW_CONTROL_ERROR, INTERNAL, OK, RpcError
from kvserver.transport.grpc.framing import (
    PREFIX_BYTES,
    Compressed,
    MessageReader,
    is_one_message,
    message_head,
)
from kvserver.transport.http2 import frames, hpack_encoder
from kvserver.transport.http2.grpc_call import GrpcCall
from kvserver.transport.memory_share import ORDINARY_BYTES, SMALL_BYTES


class UnaryCall(GrpcCall):
    _reader: MessageReader | None = None
    _body: bytes | None = None
    _is_compressed = False
    request = b""
    _uses_memory_budget = False
    """Whether the request has memory reserved, or waits for it."""
    _is_waiting_for_memory = False
    _parsed_bytes = 0
    is_monitored = False
    """Whether the call will be reported when it ends, usually because it is slow
    (slow_calls.py)."""
    on_end: Callable[[int, Sequence[bytes]], None] | None = None
    """A callback that runs when the call ends. It gets the gRPC status code and, on success, the
    encoded response (slow_calls.py)."""

    def report_duration(self, report: Callable[[float], None]) -> None:
        """When the call ends, call `report` with the seconds that have passed since now."""
        loop = self.context.loop
        started = loop.time()
        self.on_end = lambda code, parts: report(loop.time() - started)

    def dispatch(self, body: bytes) -> None:
        self.request = body
        method = self.method
        method.counters.received(1, len(body))
        if method.is_task:
            # A task may wait for a later request, as Campaign waits for Resign. So it must not
            # hold memory that the later request could need.
            if self._uses_memory_budget:
                self.remote.requests.release(self)
            self._run(body)
            return
        try:
            reply = method.handler(self, body)
        except Exception as error:
            self.fail_with(error)
            return
        if reply is not None:
            self.reply(reply)

    def reply(self, body: bytes, more: Sequence[bytes] = ()) -> None:
        """Send a successful response, which consists of `body` followed by the byte strings in
        `more`. Does nothing if the call has already ended."""
        if self.done:
            return
        super()._mark_done(OK)
        if self._uses_memory_budget:
            self._release_memory()
        size = len(body)
        if more:
            size += sum(map(len, more))
        self.method.counters.sent(1, size)
        if self.on_end is not None:
            self.on_end(OK, (body, *more))
        writer = self.table.writer
        trailers = hpack_encoder.GRPC_OK_TRAILERS
        if self.method.has_empty_message:
            trailers += hpack_encoder.GRPC_EMPTY_MESSAGE
        elif not more and writer.emit_reply(self, body):
            self.table.release(self)
            return
        self.request = b""  # free the request, because the response may stay queued for long
        self.headers_sent = True
        writer.emit_headers(self.stream_id, hpack_encoder.GRPC_RESPONSE, end_stream=False)
        parts = [body, *more]
        self.has_large_response = size > ORDINARY_BYTES
        writer.enqueue(self, [message_head(size), *parts])
        self.table.finish(self, trailers)

    def data(self, payload: bytes, ended: bool) -> None:
        if self.done:
            return
        reader = self._reader
        if reader is None:
            if ended and is_one_message(payload, self.method.request_bytes_max):  # the usual case
                self.dispatch(payload[PREFIX_BYTES:])
                return
            reader = MessageReader(self.method.request_bytes_max)
            self._reader = reader
        try:
            for body in reader.feed(payload):
                if self._body is not None:
                    raise RpcError(
                        INTERNAL, "a unary request must have one message, but has several"
                    )
                self._is_compressed = isinstance(body, Compressed)
                self._body = body.data if isinstance(body, Compressed) else body
            if ended and reader.held_bytes:
                raise RpcError(INTERNAL, "unexpected EOF")
            if self._body is not None and reader.held_bytes:
                raise RpcError(INTERNAL, "a unary request must have one message, but has several")
            if ended and self._body is None:
                raise RpcError(INTERNAL, "a unary request must have one message, but has none")
        except RpcError as error:
            self.fail(error.code, error.message)
            return
        if self._is_waiting_for_memory:
            if self.request_bytes() > frames.WINDOW_BYTES_DEFAULT:
                self.table.reset(self, FLOW_CONTROL_ERROR)
        elif ended:
            self._dispatch_received()
        elif not self._uses_memory_budget and reader.bytes_needed > SMALL_BYTES:
            self._uses_memory_budget = True
            self._is_waiting_for_memory = True
            self.table.reserve(self, reader.bytes_needed, self._on_memory_reserved)

    def _on_memory_reserved(self) -> None:
        self._is_waiting_for_memory = False
        if self.ended:
            self._dispatch_received()
        elif self._reader is not None:
            self.table.writer.emit(frames.window_update(self.stream_id, self._reader.bytes_needed))

    def _dispatch_received(self) -> None:
        """Pass the completely received request to its handler, or wait for memory first. A
        compressed request stays compressed while it waits."""
        body = self._body
        assert body is not None
        try:
            if self._is_compressed:
                body = self._decompress(body)
        except RpcError as error:
            self.fail(error.code, error.message)
        else:
            account = self.remote.requests
            self._uses_memory_budget = self._uses_memory_budget or len(body) > SMALL_BYTES
            # If the call has waited for memory, the account already holds that memory for it.
            if self in account.holds or account.has_room(len(body)):
                if self._uses_memory_budget:
                    self.table.end_reservation(self)
                    account.hold(self, len(body))
                self._body = None
                self._reader = None
                self.dispatch(body)
            else:
                self.table.identify(self)
                account.wait(self, len(body), self._dispatch_received)
        # Check the time budget, because even a short frame can complete a slow request.
        self.context.turns.check_clock()

    def _release_memory(self) -> None:
        self.table.end_reservation(self)
        self.remote.requests.release(self)

    def count_parsed(self, size: int) -> None:
        """Report to the memory budget that the parsed request takes `size` bytes in addition to the
        encoded request. The bytes are counted until the call ends."""
        self._parsed_bytes = size
        self.context.memory.record_growth(size)

    def request_bytes(self) -> int:
        size = len(self.request) + len(self._body or b"") + self._parsed_bytes
        return size if self._reader is None else size + self._reader.held_bytes

    def _mark_done(self, code: int) -> None:
        super()._mark_done(code)
        self._reader = None
        self._body = None
        if self._uses_memory_budget:
            self._release_memory()
        if self.on_end is not None:
            self.on_end(code, ())

    def _on_handler_returned(self, result: Any) -> None:
        self.reply(result)


def reply_or_join(call: object, parts: list[bytes]) -> bytes | None:
    """Send a response that consists of several byte strings, without joining them if possible.

    Returns None if the response was sent. If there is only one part, or `call` isn't a `UnaryCall`,
    returns the joined response instead, and the caller must send it.

    The first and last of `parts` must be whole protobuf fields, and the parts between them may only
    contain items of a repeated field. The report of a slow call leaves those middle parts out."""
    if len(parts) == 1 or not isinstance(call, UnaryCall):
        return b"".join(parts)
    call.reply(parts[0], parts[1:])
    return None
