"""Tracks the open streams of one HTTP/2 connection.

The table also reserves memory for large requests, manages the flow-control windows for the streams'
input, and sends the frames that end a stream.

`streams` contains exactly the streams on which the server may still send a frame. Used only on the
event loop."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from kvserver.transport.context import ServerContext
from kvserver.transport.control_frame_limiter import ControlFrameLimiter
from kvserver.transport.errors import ENHANCE_YOUR_CALM, NO_ERROR, ConnectionFault
from kvserver.transport.handler_turns import HandlerTurns
from kvserver.transport.http2 import frames
from kvserver.transport.http2.frame_writer import FrameWriter
from kvserver.transport.http2.stream import Http2Stream
from kvserver.transport.memory_share import SMALL_BYTES
from kvserver.transport.remote import Remote

HALF_OPEN_STREAMS_MAX: Final = 1000
WAITING_REQUESTS_MAX: Final = 8
NARROW_WINDOW_BYTES: Final = SMALL_BYTES + 1024
"""The initial stream window while more than `WAITING_REQUESTS_MAX` requests wait for memory. It is
just large enough for a small request. The window is reduced because the server must buffer a whole
window of data for each waiting request."""


class StreamTable:
    def __init__(
        self,
        context: ServerContext,
        remote: Remote,
        writer: FrameWriter,
        on_drained: Callable[[], None],
    ) -> None:
        """Create the table. `on_drained` is called when the last stream ends during shutdown."""
        limits = context.limits
        self.limits = limits
        self.context = context
        self.remote = remote
        self.writer = writer
        self.handlers = HandlerTurns(context.loop, context.turns)
        self.streams: dict[int, Http2Stream] = {}
        self.half_open: OrderedDict[int, None] = OrderedDict()
        """The streams that the server has ended while the client may still send frames on them."""
        self.last_stream_id = 0
        self.is_draining = False
        """Whether a graceful shutdown has begun. New streams are accepted until
        `stop_accepting`."""
        self.is_accepting = True
        self.initial_window = min(frames.WINDOW_BYTES_DEFAULT, limits.stream_window_bytes)
        """How much the client may send on a new stream. It is small, because clients send on all
        their streams at once."""
        self._is_window_narrow = False
        self.calls_ended = 0
        self._most_open_calls = 0
        self.on_drained = on_drained
        self._limiter = ControlFrameLimiter(
            limits.control_frames_burst, limits.control_frames_per_second, context.loop.time()
        )

    def is_idle(self, stream_id: int) -> bool:
        """Whether the client has never opened this stream (RFC 9113 §5.1)."""
        return stream_id > self.last_stream_id or not stream_id & 1

    @property
    def high_water_bytes(self) -> int:
        """The size of a stream's queued output at which its handler must stop sending."""
        return min(self.limits.stream_high_water_bytes, self.remote.streams.batch_bytes_max)

    @property
    def is_receiving(self) -> bool:
        """Whether memory is reserved for a request that hasn't arrived completely."""
        owners = self.remote.uploads.holds
        return any(isinstance(owner, Http2Stream) and not owner.ended for owner in owners)

    def reserve(self, stream: Http2Stream, size: int, start: Callable[[], None]) -> None:
        """Reserve `size` bytes of the memory budget for a request, and then call `start`. If there
        is room, `start` is called at once. The whole request is reserved in one step, so that
        partly received requests never wait for each other."""
        account = self.remote.uploads
        if account.has_room(size):
            account.hold(stream, size)
            start()
            return
        self.identify(stream)
        account.wait(stream, size, start)
        if len(account.waiting) > WAITING_REQUESTS_MAX and not self._is_window_narrow:
            self._is_window_narrow = True
            self._announce_window(min(NARROW_WINDOW_BYTES, self.initial_window))

    def identify(self, stream: Http2Stream) -> None:
        """Mark the connection as authenticated if the request has a valid token, so that the
        request doesn't wait for memory behind anonymous clients."""
        fields = dict(stream.head.fields)
        token = fields.get(b"token") or fields.get(b"authorization", b"")
        self.context.identify(self.remote, token.decode("latin-1"))

    def end_reservation(self, stream: Http2Stream) -> None:
        account = self.remote.uploads
        account.release(stream)
        if self._is_window_narrow and not account.waiting:
            self._is_window_narrow = False
            self._announce_window(self.initial_window)

    def _announce_window(self, size: int) -> None:
        self.writer.emit(frames.settings([(frames.SETTING_INITIAL_WINDOW_SIZE, size)]))

    def widen_window(self, stream: Http2Stream) -> None:
        """Prepare to raise a new stream's window from `initial_window` to `stream_window_bytes`.

        The difference is counted as consumed data, so the stream's first WINDOW_UPDATE includes
        it."""
        stream.unacknowledged_bytes = self.limits.stream_window_bytes - self.initial_window

    def consumed(self, stream: Http2Stream, size: int) -> None:
        """Let the client send `size` more bytes on the stream. WINDOW_UPDATE frames are batched."""
        stream.unacknowledged_bytes += size
        if stream.unacknowledged_bytes * 2 >= self.limits.stream_window_bytes:
            if not stream.ended:
                self.writer.emit(
                    frames.window_update(stream.stream_id, stream.unacknowledged_bytes)
                )
            stream.unacknowledged_bytes = 0

    # The end of a stream

    def finish(self, stream: Http2Stream, trailers: bytes) -> None:
        """End the response with `trailers`, or with an empty DATA frame if there are none. If the
        stream has queued output, this happens after that output is sent."""
        if stream.queued_bytes:
            stream.trailers = trailers
            return
        stream.trailers = None
        if trailers:
            self.writer.emit_headers(stream.stream_id, trailers, end_stream=True)
        else:
            self.writer.emit(frames.frame(frames.DATA, frames.END_STREAM, stream.stream_id))
        if not stream.ended:
            # The client may still be sending: ask it to stop (RFC 9113 §8.1).
            self.reject(stream.stream_id, NO_ERROR, False)
        self.release(stream)

    def release(self, stream: Http2Stream) -> None:
        """Remove a stream whose last frame has been emitted."""
        self.calls_ended += 1
        self.streams.pop(stream.stream_id, None)
        if not self.is_accepting and not self.streams:
            self.on_drained()

    def reset(self, stream: Http2Stream, code: int) -> None:
        self.reject(stream.stream_id, code, False)
        self.drop(stream)

    def drop(self, stream: Http2Stream) -> None:
        """Remove a stream that has been reset."""
        self.streams.pop(stream.stream_id, None)
        self.writer.discard_queue(stream)
        stream.closed()
        if not self.is_accepting and not self.streams:
            self.on_drained()

    def reject(self, stream_id: int, code: int, ended: bool) -> None:
        """Reset a stream by sending RST_STREAM with the error `code`. `ended` says whether the
        client has finished sending on the stream."""
        self.writer.emit(frames.rst_stream(stream_id, code))
        if ended:
            return
        self.half_open[stream_id] = None
        if len(self.half_open) > HALF_OPEN_STREAMS_MAX:
            self.half_open.popitem(last=False)

    def stop_accepting(self) -> None:
        """Send the final GOAWAY, and refuse further streams."""
        if self.is_accepting:
            self.is_accepting = False
            self.writer.emit(frames.goaway(self.last_stream_id, NO_ERROR))
            if not self.streams:
                self.on_drained()

    def count_control_frame(self, cost: int = 1) -> None:
        """Count a frame without request data, such as PING, against the limit on such frames.
        Raises `ConnectionFault` if the limit is exceeded."""
        # Allow two more frames, a WINDOW_UPDATE and a RST_STREAM, for each open call. Use the
        # highest number of open calls so far, so that cancelling calls doesn't lower the limit.
        self._most_open_calls = max(self._most_open_calls, len(self.streams))
        must_check = self._limiter.add(cost)
        if not must_check:
            return
        now = self.context.loop.time()
        calls = self.calls_ended + 2 * self._most_open_calls
        if self._limiter.exceeded(
            now, self.writer.bytes_sent, calls, self.writer.stream_message_count
        ):
            raise ConnectionFault(ENHANCE_YOUR_CALM, "too many control frames")
