"""One HTTP/2 stream as the connection sees it; the base of gRPC calls and HTTP exchanges.

Life: open → the peer half-closes (`ended`) → we send trailers (`done`), in any order; or a reset.
The connection keeps a stream in its table until our last frame of it has been emitted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from kvserver.transport.http2 import frames
from kvserver.transport.http2.request_head import MetadataValue, RequestHead
from kvserver.transport.remote import Remote

if TYPE_CHECKING:
    from kvserver.transport.http2.stream_manager import StreamManager


class Http2Stream:
    # No __slots__: class attributes serve as initial values, so that the hot path creates a call
    # with four assignments instead of fifteen.
    ended = False
    """The peer has half-closed."""
    done = False
    """The response is complete: nothing more is accepted from the handler."""
    cancelled = False
    headers_sent = False
    queued_bytes = 0
    received = 0
    """DATA bytes since the last stream WINDOW_UPDATE."""
    body_bytes = 0
    """All DATA so far, counted only where content-length was given."""
    _queue: deque[bytes | memoryview] | None = None
    _trailers: bytes | None = None

    def __init__(self, connection: StreamManager, stream_id: int, head: RequestHead) -> None:
        self.connection = connection
        self.stream_id = stream_id
        self.head = head
        self.send_window = connection.initial_window

    @property
    def metadata(self) -> Mapping[str, MetadataValue]:
        return self.head.metadata

    @property
    def remote(self) -> Remote:
        return self.connection.remote

    # What the connection calls

    def data(self, payload: bytes, ended: bool) -> None:
        """DATA arrived; `ended` with END_STREAM."""
        raise NotImplementedError

    def closed(self) -> None:
        """The stream was reset by either side, or the connection has ended: no more frames are sent
        or received."""
        raise NotImplementedError

    def take(self, size: int) -> list[bytes | memoryview]:
        """The next `size` queued bytes, at most `queued_bytes`."""
        queue = self._queue
        assert queue is not None
        self.queued_bytes -= size
        parts = []
        while size:
            part = queue.popleft()
            if len(part) > size:
                view = part if isinstance(part, memoryview) else memoryview(part)
                queue.appendleft(view[size:])
                part = view[:size]
            size -= len(part)
            parts.append(part)
        return parts

    def drained(self) -> None:
        """The queue is empty: send the trailers, if there are any."""
        if self._trailers is not None:
            self._emit_trailers()

    # What the subclasses call

    def _queue_parts(self, parts: Sequence[bytes]) -> None:
        """Send `parts`, as far as the windows admit it now."""
        if self._queue is None:
            self._queue = deque()
        self._queue.extend(parts)
        size = sum(map(len, parts))
        self.queued_bytes += size
        self.connection.enqueue(self, size)

    def _discard_queue(self) -> None:
        self.connection.forget_output(self)
        self._queue = None
        self.queued_bytes = 0

    def _finish(self, trailers: bytes) -> None:
        """Send `trailers` after the queued data and end the stream."""
        self._trailers = trailers
        if not self.queued_bytes:
            self._emit_trailers()

    def _emit_trailers(self) -> None:
        assert self._trailers is not None
        self.connection.emit_headers(self.stream_id, self._trailers, end_stream=True)
        self._trailers = None
        self._ended_by_us()

    def _ended_by_us(self) -> None:
        connection = self.connection
        if not self.ended:
            # The peer may still be sending: tell it to stop (RFC 9113 §8.1).
            connection.emit(frames.rst_stream(self.stream_id, 0))
        connection.release(self, expect_more=not self.ended)
