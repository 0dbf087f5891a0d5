"""Reads the frames of HTTP/2 requests (HEADERS, CONTINUATION, DATA), and opens their streams.

A request's headers, its *head*, are validated before its handler runs.

A client could flood the server with useless frames, such as empty DATA frames. Such frames
therefore count against the same limit as PINGs (`count_control_frame`).

Every byte of DATA reduces the connection's flow-control window. The reader restores the window with
a WINDOW_UPDATE when half of it is used, or sooner if the data arrives slowly. Used only on the
event loop."""

from __future__ import annotations

from collections.abc import Callable

from kvserver.transport.errors import (
    FLOW_CONTROL_ERROR,
    FRAME_SIZE_ERROR,
    NO_ERROR,
    PROTOCOL_ERROR,
    REFUSED_STREAM,
    STREAM_CLOSED,
    ConnectionFault,
)
from kvserver.transport.http2 import frames
from kvserver.transport.http2.continued_block import ContinuedBlock
from kvserver.transport.http2.hpack_decoder import HeaderDecoder
from kvserver.transport.http2.http_exchange import HttpExchange
from kvserver.transport.http2.request_head import MALFORMED_TIMEOUT, HeadFactory, RequestHead
from kvserver.transport.http2.stream import Http2Stream
from kvserver.transport.http2.stream_table import StreamTable
from kvserver.transport.http2.streaming_call import StreamingCall
from kvserver.transport.http2.unary_call import UnaryCall


class RequestReader:
    def __init__(
        self, table: StreamTable, heads: HeadFactory, on_first_request: Callable[[], None]
    ) -> None:
        self.decoder = HeaderDecoder(heads, table.remote.record_growth)
        self.continued_block: ContinuedBlock | None = None
        self._table = table
        self._writer = table.writer
        self._limits = table.limits
        self.on_first_request = on_first_request
        self._window = table.limits.connection_window_bytes
        self._restored_at = table.context.loop.time()

    # Header blocks

    def on_headers(self, stream_id: int, flags: int, payload: bytes) -> None:
        """Handle a HEADERS frame. Raises `ConnectionFault` for a protocol error."""
        if flags & frames.PADDED:
            payload = _unpadded(payload)
        if flags & frames.PRIORITY_FLAG:
            if len(payload) < 5:
                raise ConnectionFault(
                    FRAME_SIZE_ERROR, "HEADERS with a priority must have at least 5 bytes"
                )
            if frames.uint31_at(payload, 0) == stream_id:
                raise ConnectionFault(PROTOCOL_ERROR, "a stream must not depend on itself")
            payload = payload[5:]
        if flags & frames.END_HEADERS:
            self._on_header_block(stream_id, flags, payload)
            return
        if not payload:
            self._table.count_control_frame()
        self.continued_block = ContinuedBlock(stream_id, flags, self._limits)
        self.continued_block.feed(payload)

    def on_continuation(self, stream_id: int, flags: int, payload: bytes) -> None:
        """Handle a CONTINUATION frame. Raises `ConnectionFault` for a protocol error."""
        block = self.continued_block
        if block is None or block.stream_id != stream_id:
            raise ConnectionFault(
                PROTOCOL_ERROR, "CONTINUATION must follow an incomplete header block on its stream"
            )
        if len(payload) < 64:  # count tiny fragments, so that a flood of them is detected
            self._table.count_control_frame()
        block.feed(payload)
        if flags & frames.END_HEADERS:
            self.continued_block = None
            self._on_header_block(stream_id, block.flags, block.finish())

    def _on_header_block(self, stream_id: int, flags: int, block: bytes) -> None:
        head, timeout = self.decoder.decode(block)
        ended = bool(flags & frames.END_STREAM)
        table = self._table
        is_client_stream = stream_id % 2 == 1
        if stream_id <= table.last_stream_id or not is_client_stream:
            self._on_later_headers(stream_id, ended)
            return
        if not table.last_stream_id:
            self.on_first_request()
        table.last_stream_id = stream_id
        if not table.is_accepting or len(table.streams) >= self._limits.concurrent_streams_max:
            table.count_control_frame()
            table.reject(stream_id, REFUSED_STREAM, ended)  # the client may repeat the request
            return
        # A negative timeout means that the header grpc-timeout is invalid. Such a gRPC call is
        # refused: its head is replaced by a head that holds the error response.
        if timeout is not None and timeout < 0 and head.method is not None:
            head = MALFORMED_TIMEOUT
        method = head.method
        if method is None:
            self._on_other_request(stream_id, head, ended)
            return
        call: UnaryCall | StreamingCall
        if method.is_unary:
            call = UnaryCall(table, stream_id, head, method)
            if method.on_handled is not None:
                call.report_duration(method.on_handled)
        else:
            call = StreamingCall(table, stream_id, head, method)
        table.streams[stream_id] = call
        if timeout is not None:
            call.set_timeout(timeout)
        if type(call) is StreamingCall:
            call.ended = ended
            call.start()
        elif ended:
            self._deliver(call, b"", True)

    def _on_later_headers(self, stream_id: int, ended: bool) -> None:
        """Handle a second header block of a stream: request trailers, or a protocol error."""
        stream = self._table.streams.get(stream_id)
        if stream is None:
            if stream_id in self._table.half_open:
                self._table.count_control_frame()
                return
            code = STREAM_CLOSED if stream_id & 1 else PROTOCOL_ERROR
            raise ConnectionFault(code, "a new stream's ID must be odd and above all earlier IDs")
        if stream.ended:
            self._table.reset(stream, STREAM_CLOSED)
        elif not ended:
            self._table.reset(stream, PROTOCOL_ERROR)
        else:
            self._deliver(stream, b"", True)

    def _on_other_request(self, stream_id: int, head: RequestHead, ended: bool) -> None:
        """Handle a request that is malformed, refused, or plain HTTP instead of gRPC."""
        if head.kind == "malformed":
            self._table.count_control_frame()
            self._table.reject(stream_id, PROTOCOL_ERROR, ended)
        elif head.kind == "refused":
            self._writer.emit_headers(stream_id, head.refusal, end_stream=True)
            if not ended:
                self._table.reject(stream_id, NO_ERROR, ended)
        else:
            exchange = HttpExchange(self._table, stream_id, head)
            self._table.streams[stream_id] = exchange
            exchange.start(ended)

    # DATA

    def on_data(self, stream_id: int, flags: int, payload: bytes) -> None:
        """Handle a DATA frame. Raises `ConnectionFault` for a protocol error."""
        frame_bytes = len(payload)
        full_window = self._limits.connection_window_bytes
        self._window -= frame_bytes
        ended = bool(flags & frames.END_STREAM)
        if self._window < full_window // 2 or (not ended and self._is_update_due()):
            if self._window < 0:
                raise ConnectionFault(FLOW_CONTROL_ERROR, "DATA exceeds the connection's window")
            self._writer.emit(frames.window_update(0, full_window - self._window))
            self._window = full_window
            self._restored_at = self._table.context.loop.time()
        if flags & frames.PADDED:
            payload = _unpadded(payload)
        if not payload and not ended:
            self._table.count_control_frame()
        stream = self._table.streams.get(stream_id)
        if stream is None:
            self._on_stray_data(stream_id, ended)
        elif stream.ended:
            self._table.reset(stream, STREAM_CLOSED)
        else:
            if len(payload) < frame_bytes:  # padding
                self._table.consumed(stream, frame_bytes - len(payload))
            self._deliver(stream, payload, ended)

    def _is_update_due(self) -> bool:
        """Whether to send a WINDOW_UPDATE early, to show the client that the server is alive.

        On a slow link, a client's keepalive ping waits behind its request. The client closes the
        connection unless it receives another frame meanwhile."""
        limits = self._limits
        return (
            limits.connection_window_bytes - self._window >= frames.FRAME_BYTES_DEFAULT
            and self._table.context.loop.time() - self._restored_at >= limits.window_update_seconds
        )

    def _on_stray_data(self, stream_id: int, ended: bool) -> None:
        """Handle DATA for a stream that isn't open."""
        if stream_id in self._table.half_open:
            if ended:
                del self._table.half_open[stream_id]
        elif self._table.is_idle(stream_id):
            raise ConnectionFault(PROTOCOL_ERROR, "DATA on a stream that was never opened")
        else:
            self._table.count_control_frame()
            self._writer.emit(frames.rst_stream(stream_id, STREAM_CLOSED))

    def _deliver(self, stream: Http2Stream, payload: bytes, ended: bool) -> None:
        expected = stream.head.content_length
        if expected is not None:
            stream.body_bytes += len(payload)
            if stream.body_bytes > expected or (ended and stream.body_bytes != expected):
                self._table.reset(stream, PROTOCOL_ERROR)
                return
        stream.ended = ended
        stream.data(payload, ended)


def _unpadded(payload: bytes) -> bytes:
    """Remove the padding of a frame. The payload's first byte is the length of the padding."""
    if not payload or payload[0] >= len(payload):
        raise ConnectionFault(PROTOCOL_ERROR, "padding must be shorter than the frame's payload")
    return payload[1 : len(payload) - payload[0]]
