"""The state of one HTTP/2 stream; the base class of gRPC calls and HTTP exchanges.

Life: open → the peer half-closes (`ended`) → we send trailers (`done`), in any order; or a reset.
The connection keeps a stream in its table until our last frame of it has been emitted.
"""

from __future__ import annotations

from collections import deque

from kvserver.transport.http2.request_head import RequestHead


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
    unacknowledged_bytes = 0
    """DATA bytes since the last stream WINDOW_UPDATE."""
    body_bytes = 0
    """All DATA so far, counted only where content-length was given."""
    queue: deque[bytes | memoryview] | None = None
    trailers: bytes | None = None
    """Set when they wait for the queue. Empty for a response that has none."""

    def __init__(self, stream_id: int, head: RequestHead, send_window: int) -> None:
        self.stream_id = stream_id
        self.head = head
        self.send_window = send_window

    def data(self, payload: bytes, ended: bool) -> None:
        """DATA arrived; `ended` with END_STREAM."""
        raise NotImplementedError

    def closed(self) -> None:
        """The stream was reset by either side, or the connection has ended: no more frames are sent
        or received."""
        raise NotImplementedError

    def take(self, size: int) -> list[bytes | memoryview]:
        """The next `size` queued bytes, at most `queued_bytes`."""
        queue = self.queue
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
        """The queue has become empty."""
        raise NotImplementedError
