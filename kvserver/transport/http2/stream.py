"""The state of one HTTP/2 stream; the base class of gRPC calls and HTTP exchanges.

A stream ends when the peer has half-closed it (`ended`) and the response is complete (`done`), or
when it is reset. It stays in the stream table until its last frame has been emitted.
"""

from __future__ import annotations

from collections import deque

from kvserver.transport.http2.request_head import RequestHead


class Http2Stream:
    # No __slots__: class attributes serve as initial values, so that the hot path creates a call
    # with four assignments instead of fifteen.
    ended = False
    """Whether the client has finished sending on this stream (END_STREAM)."""
    done = False
    """Whether the response is complete. Further output of the handler is ignored."""
    cancelled = False
    headers_sent = False
    is_streaming = False
    """Whether the output is a stream of messages, not one response."""
    has_large_response = False
    """Whether the output is one large response. Such streams wait in a separate queue to send, so
    don't change this flag while the stream has queued output."""
    queued_bytes = 0
    unacknowledged_bytes = 0
    """The number of received request bytes for which the server hasn't sent a WINDOW_UPDATE yet."""
    body_bytes = 0
    """Received DATA bytes, counted only if the request has a content-length."""
    queue: deque[bytes | memoryview] | None = None
    trailers: bytes | None = None
    """Encoded trailers to send after the queued output; empty if the response has none."""

    def __init__(self, stream_id: int, head: RequestHead, send_window: int) -> None:
        self.stream_id = stream_id
        self.head = head
        self.send_window = send_window

    def request_bytes(self) -> int:
        """Return the memory that the request's body takes now."""
        raise NotImplementedError

    def data(self, payload: bytes, ended: bool) -> None:
        """Handle a DATA frame. `ended` is its END_STREAM flag."""
        raise NotImplementedError

    def closed(self) -> None:
        """Handle a reset or the end of the connection. No more frames are sent or received."""
        raise NotImplementedError

    def take(self, size: int) -> list[bytes | memoryview]:
        """Remove and return the next `size` bytes of queued output (at most `queued_bytes`)."""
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
        """Called when the output queue has become empty."""
        raise NotImplementedError
