"""The base class of unary and streaming gRPC calls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from kvserver.transport.errors import CANCELLED, UNAVAILABLE
from kvserver.transport.grpc.deadlines import Expiring, expiry_seconds, expiry_status
from kvserver.transport.grpc.framing import decompress
from kvserver.transport.grpc.method import Method
from kvserver.transport.http2 import hpack_encoder
from kvserver.transport.http2.request_head import MetadataValue, RequestHead
from kvserver.transport.http2.stream import Http2Stream
from kvserver.transport.http2.stream_table import StreamTable
from kvserver.transport.remote import Remote


class GrpcCall(Http2Stream):
    """A gRPC call on an HTTP/2 stream, with its deadline, cancellation and final status."""

    deadline: float | None = None
    """The deadline in monotonic time, if there is one."""
    on_cancel: Callable[[], object] | None = None
    """A callback that runs if a stream reset, a disconnect or the deadline ends the call early."""
    response_copies = 1
    """The memory that the call needs for a response, as a multiple of the response's size."""
    _deadline_slot: set[Expiring] | None = None
    _task: asyncio.Task[Any] | None = None

    def __init__(
        self, table: StreamTable, stream_id: int, head: RequestHead, method: Method
    ) -> None:
        self.table = table
        self.context = table.context
        self.stream_id = stream_id
        self.head = head
        self.send_window = table.writer.initial_window
        self.method = method
        method.counters.started += 1

    @property
    def metadata(self) -> Mapping[str, MetadataValue]:
        return self.head.metadata

    @property
    def remote(self) -> Remote:
        return self.table.remote

    def _decompress(self, data: bytes) -> bytes:
        """Decompress a received message. Raises `RpcError` if it is invalid or too large."""
        body = decompress(data, self.head.encoding, self.method.request_bytes_max)
        self.context.memory.record_growth(len(body))
        return body

    def drained(self) -> None:
        """Send the trailers if they were waiting for the output queue to become empty."""
        if self.trailers is not None:
            self.table.finish(self, self.trailers)

    def set_timeout(self, seconds: float) -> None:
        wheel = self.context.deadlines
        now = wheel.clock()
        self.deadline = now + seconds
        self._deadline_slot = wheel.add(now + expiry_seconds(self.method, seconds), self)

    def fail(self, code: int, message: str) -> None:
        """End the call with this status. Nothing happens if it has already ended."""
        if self.done:
            return
        self._mark_done(code)
        if self.headers_sent:
            self.table.finish(self, hpack_encoder.grpc_trailers(code, message))
        else:
            self.table.finish(self, hpack_encoder.grpc_trailers_only(code, message))

    def expire(self) -> None:
        """End the call because its deadline has passed."""
        self._deadline_slot = None
        self.table.writer.discard_queue(self)
        code, message = expiry_status(self.method)
        self._cancel_with(code, message)

    def closed(self) -> None:
        """Cancel the call, because its stream was reset or its connection has ended."""
        self.cancelled = True
        if self.done:
            return
        on_cancel = self.on_cancel
        task = self._task
        self._mark_done(CANCELLED)
        self._stop_handler(on_cancel, task)

    def _cancel_with(self, code: int, message: str) -> None:
        if self.done:
            return
        on_cancel = self.on_cancel
        task = self._task
        self.cancelled = True
        self.fail(code, message)
        self._stop_handler(on_cancel, task)

    def _stop_handler(
        self, on_cancel: Callable[[], object] | None, task: asyncio.Task[Any] | None
    ) -> None:
        if task is not None:
            task.cancel()
        if on_cancel is not None:
            try:
                on_cancel()
            except Exception as error:
                self.context.status_of(error, self.method.path)  # logs an unexpected error

    def fail_with(self, error: BaseException) -> None:
        """End the call as if its handler had raised `error`."""
        if not self.done:
            code, message = self.context.status_of(error, self.method.path)
            self.fail(code, message)

    def _mark_done(self, code: int) -> None:
        """Mark the call as done, cancel its deadline, and count its status `code` in the
        metrics."""
        self.done = True
        if self._deadline_slot is not None:
            self._deadline_slot.discard(self)
            self._deadline_slot = None
        self.on_cancel = None
        self._task = None
        self.method.counters.ended(code)

    def _run(self, *request: bytes) -> None:
        """Start the method's handler in a task."""
        self.context.turns.charge_task()
        task = self.context.loop.create_task(self.method.handler(self, *request))
        if not task.done():
            self._task = task
        task.add_done_callback(self._task_done)

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._task = None
        if task.cancelled():
            # If the call is still open, the server has cancelled the handler. Don't send the status
            # CANCELLED, because clients would repeat the call.
            self.fail(UNAVAILABLE, "the server interrupted the call")
            return
        error = task.exception()
        if error is not None:
            self.fail_with(error)
        elif not self.done:
            self._on_handler_returned(task.result())

    def _on_handler_returned(self, result: Any) -> None:
        raise NotImplementedError
