"""An HTTP/2 connection (RFC 9113): its start, frame parsing and shutdown.

`RequestReader` handles the frames of requests, and `ControlFrames` all other frames. `StreamTable`
tracks the open streams, and `FrameWriter` sends the output.

Frames are handled in order. The connection stops parsing them, and stops reading its socket, in two
cases:

- It has parsed `SLICE_BYTES` of input, or the time for this loop iteration is used up. It then lets
  other connections run, and continues in its next *turn* (turns.py).
- It is *congested*: the socket is full, and too much further output has accumulated.

A client's protocol error is answered with RST_STREAM or GOAWAY; no exception reaches the event
loop. Used only on the event loop."""

from __future__ import annotations

import asyncio
from sys import getsizeof
from typing import Final

from kvserver.transport.context import ServerContext
from kvserver.transport.errors import (
    FRAME_SIZE_ERROR,
    INTERNAL_ERROR,
    NO_ERROR,
    PROTOCOL_ERROR,
    ConnectionFault,
)
from kvserver.transport.http2 import frames
from kvserver.transport.http2.control_frames import ControlFrames
from kvserver.transport.http2.frame_writer import FrameWriter
from kvserver.transport.http2.keepalive import DRAIN_PAYLOAD, PING_PAYLOAD, Keepalive
from kvserver.transport.http2.request_head import HeadFactory
from kvserver.transport.http2.request_reader import RequestReader
from kvserver.transport.http2.stream_table import StreamTable
from kvserver.transport.http2.streaming_call import StreamingCall
from kvserver.transport.memory_budget import Usage
from kvserver.transport.remote import Remote
from kvserver.transport.sockets import undelivered_bytes
from kvserver.transport.turns import CLOCK_CHECK_BYTES, SLICE_BYTES, TASK_SECONDS

COUNTED_DATA_BYTES: Final = 256
"""A connection pauses after it has parsed `SLICE_BYTES` of input, but each DATA frame counts as at
most this many bytes of payload. So large requests that arrive together are parsed together, and can
be proposed as one batch."""
STREAMS_CANCELLED_PER_TURN: Final = 128
STREAM_BYTES: Final = 4096
"""The typical memory of an open call with its handler, without headers and messages."""
STREAM_TABLES_FACTOR: Final = 3
"""Several dictionaries track a connection's streams, and they don't shrink when streams end. Their
total memory is estimated as the size of `StreamTable.streams` times this factor."""


class Http2Connection(asyncio.Protocol):
    """Splits the input of one HTTP/2 connection into frames, and passes them to their handlers."""

    def __init__(
        self,
        context: ServerContext,
        transport: asyncio.Transport,
        remote: Remote,
        heads: HeadFactory,
        limits_pings: bool,
    ) -> None:
        limits = context.limits
        transport.set_write_buffer_limits(high=limits.socket_high_water_bytes)
        self.remote = remote
        self.opened_at = context.loop.time()
        self.bytes_received = 0
        self.writer = FrameWriter(
            transport,
            self._resume_input,
            limits,
            context.outbox,
            remote,
            context.sending_threads,
        )
        self.table = StreamTable(context, remote, self.writer, self._on_drained)
        self.requests = RequestReader(self.table, heads, lambda: context.unused.discard(self))
        self._control_frames = ControlFrames(self.table, limits_pings)
        self._keepalive = Keepalive(
            context.loop,
            limits.keepalive_seconds,
            limits.keepalive_timeout_seconds,
            ping=lambda: self.writer.emit(frames.ping(PING_PAYLOAD)),
            lost=self.abort,
        )
        self._context = context
        self._turns = context.turns
        self._memory = context.memory
        self._buffer = b""
        self._parsed_offset = 0
        """The offset up to which the buffered input (`_buffer`) has been processed."""
        self._awaits_turn = False
        self._is_parsing = False
        self._has_settings = False
        self._linger: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Send the server's settings and connection window, after the preface has been read."""
        limits = self._context.limits
        self.writer.emit(
            frames.settings(
                [
                    (frames.SETTING_MAX_CONCURRENT_STREAMS, limits.concurrent_streams_max),
                    (frames.SETTING_INITIAL_WINDOW_SIZE, self.table.initial_window),
                    (frames.SETTING_MAX_HEADER_LIST_SIZE, limits.header_list_bytes_max),
                ]
            )
        )
        growth = limits.connection_window_bytes - frames.WINDOW_BYTES_DEFAULT
        if growth:
            self.writer.emit(frames.window_update(0, growth))
        self._context.opened(self)

    # asyncio.Protocol

    def data_received(self, data: bytes) -> None:
        self.bytes_received += len(data)
        self._memory.record_growth(len(data))
        self._keepalive.on_read()
        if self._buffer:
            data = self._buffer[self._parsed_offset :] + data
            self._parsed_offset = 0
        if self.writer.is_congested or self._awaits_turn:
            self._buffer = data
            if self.writer.transport is not None:
                self.writer.transport.pause_reading()
            return
        if not self._has_settings and len(data) > frames.TYPE_OFFSET:
            if data[frames.TYPE_OFFSET] != frames.SETTINGS:
                self.fault(PROTOCOL_ERROR, "the first frame must be SETTINGS")
                return
            self._has_settings = True
        if self._turns.count():  # true if the time for this loop iteration is used up
            self._buffer = data
            self._await_turn()
        else:
            self._parse(data, 0)

    def pause_writing(self) -> None:
        self.writer.pause_writing()

    def resume_writing(self) -> None:
        self.writer.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        self._buffer = b""
        self.writer.closing = True
        self.writer.transport = None
        self._keepalive.close()
        if self._linger is not None:
            self._linger.cancel()
        # Break the reference cycles. Garbage collections are rare, so the cycles would keep the
        # connection in memory for hours.
        self.writer.on_writable = _ignore
        self.table.on_drained = _ignore
        self.requests.on_first_request = _ignore
        self._keepalive.ping = _ignore
        self._keepalive.lost = _ignore
        self._cancel_streams()

    # Input

    def _await_turn(self) -> None:
        self._awaits_turn = True
        if self.writer.transport is not None:
            self.writer.transport.pause_reading()
        self._turns.add(self._take_turn)

    def _take_turn(self) -> None:
        self._awaits_turn = False
        self._resume_input()

    def _resume_input(self) -> None:
        """Process the buffered input. When the buffer is empty, resume reading from the socket."""
        if self._is_parsing or self._awaits_turn:
            return
        writer = self.writer
        if self._buffer and not writer.is_congested:
            self._parse(self._buffer, self._parsed_offset)
        is_paused = writer.is_congested or self._awaits_turn or writer.closing
        if not is_paused and writer.transport is not None:
            writer.transport.resume_reading()

    def _parse(self, data: bytes, position: int) -> None:
        # Set `is_flush_due`, so that the writer doesn't schedule a flush for later. This method
        # flushes the output at its end instead, which saves an iteration of the loop.
        writer = self.writer
        flush_was_due = writer.is_flush_due
        writer.is_flush_due = True
        self._is_parsing = True
        open_before = len(self.table.streams)
        try:
            position = self._handle_frames(data, position)
        except ConnectionFault as fault:
            self.fault(fault.code, fault.reason)
        except Exception as error:
            fields = {"peer": self.remote.address, "error": repr(error), "exc": error}
            self._context.log("error", "connection failed", fields)
            self.fault(INTERNAL_ERROR, "internal error")
        self._is_parsing = False
        opened = len(self.table.streams) - open_before
        if opened > 0:
            self._memory.record_growth(opened * STREAM_BYTES)
        if writer.closing:
            self._buffer = b""
            self._parsed_offset = 0
        elif self._awaits_turn or writer.is_congested:
            self._buffer = data
            self._parsed_offset = position
        else:
            self._buffer = data[position:]
            self._parsed_offset = 0
        if not flush_was_due:
            writer.flush()

    def _handle_frames(self, data: bytes, position: int) -> int:
        """Handle a limited number of frames from offset `position`. Return the next offset."""
        size = len(data)
        turns = self._turns
        writer = self.writer
        requests = self.requests
        slice_end = position + SLICE_BYTES
        check_at = position + CLOCK_CHECK_BYTES
        while size - position >= frames.HEADER_BYTES and not writer.closing:
            length = data[position] << 16 | data[position + 1] << 8 | data[position + 2]
            kind = data[position + frames.TYPE_OFFSET]
            flags = data[position + frames.FLAGS_OFFSET]
            stream_id = frames.uint31_at(data, position + frames.STREAM_ID_OFFSET)
            start = position + frames.HEADER_BYTES
            if length > frames.FRAME_BYTES_DEFAULT:
                raise ConnectionFault(
                    FRAME_SIZE_ERROR,
                    f"a frame has {length} bytes; the limit is {frames.FRAME_BYTES_DEFAULT}",
                )
            if start + length > size:
                break
            if position > check_at or turns.is_over:
                if turns.check_clock() or position > slice_end:
                    self._await_turn()
                    break
                check_at = position + CLOCK_CHECK_BYTES
            position = start + length
            payload = data[start:position]
            if kind == frames.CONTINUATION:
                requests.on_continuation(stream_id, flags, payload)
            elif requests.continued_block is not None:
                raise ConnectionFault(
                    PROTOCOL_ERROR, "header block interrupted; expected CONTINUATION"
                )
            elif kind == frames.HEADERS:
                requests.on_headers(stream_id, flags, payload)
            elif kind == frames.DATA:
                requests.on_data(stream_id, flags, payload)
                slice_end += max(length - COUNTED_DATA_BYTES, 0)
                if writer.pending_bytes > writer.limits.flush_bytes:
                    writer.flush()
                if writer.is_congested:
                    break
            else:
                self._control_frames.on_frame(kind, flags, stream_id, payload)
        return position

    def measure(self) -> Usage:
        """Empty the connection's header caches, and return its remaining memory usage."""
        self.requests.decoder.trim()
        writer = self.writer
        block = self.requests.continued_block
        if writer.transport is None:
            return Usage(0)  # the connection is lost, and its calls are being cancelled
        heads = {stream.head for stream in self.table.streams.values()}
        if (cached_head := self.requests.decoder.newest_head) is not None:
            heads.add(cached_head)
        request_bytes = sum(head.memory_bytes for head in heads) + self.remote.request_bytes
        request_bytes += len(self._buffer)
        if block is not None:
            request_bytes += block.held_bytes
        request_bytes += self.requests.decoder.table_bytes + getsizeof(self.table.half_open)
        request_bytes += STREAM_TABLES_FACTOR * getsizeof(self.table.streams)
        largest_response = 0
        largest_stream = 0
        stream_bytes = 0
        shared_messages: list[tuple[int, int]] = []
        for stream in self.table.streams.values():
            request_bytes += STREAM_BYTES + stream.request_bytes()
            if stream.is_streaming:
                stream_bytes += stream.queued_bytes
                largest_stream = max(largest_stream, stream.queued_bytes)
            else:
                largest_response = max(largest_response, stream.queued_bytes)
            if stream.queued_bytes and isinstance(stream, StreamingCall):
                shared_messages += stream.uncopied_messages()
        response_bytes = writer.unsent_bytes - stream_bytes
        buffered_bytes = writer.pending_bytes + writer.transport.get_write_buffer_size()
        if writer.is_streaming:
            stream_bytes += buffered_bytes
        else:
            response_bytes += buffered_bytes
        return Usage(
            request_bytes,
            response_bytes,
            stream_bytes,
            largest_response,
            largest_stream,
            self.table.is_receiving,
            shared_messages,
        )

    def transferred_bytes(self) -> int:
        transport = self.writer.transport
        undelivered = 0 if transport is None else undelivered_bytes(transport)
        return self.bytes_received + self.writer.bytes_sent - undelivered

    # Shutdown

    @property
    def open_streams(self) -> int:
        return len(self.table.streams)

    def fault(self, code: int, reason: str) -> None:
        """Send GOAWAY with this error, and close the connection."""
        if self.writer.closing:
            return
        fields = {"peer": self.remote.address, "code": code, "error": reason}
        self._context.log("debug", "closed a client connection", fields)
        self.writer.emit(frames.goaway(self.table.last_stream_id, code, reason.encode()))
        self._close()

    def begin_drain(self) -> None:
        """Start a graceful shutdown by sending GOAWAY and a ping. New streams are refused once the
        client has acknowledged the ping."""
        if self.table.is_draining or self.writer.closing:
            return
        self.table.is_draining = True
        self.writer.emit(frames.goaway(frames.STREAM_ID_MAX, NO_ERROR))
        self.writer.emit(frames.ping(DRAIN_PAYLOAD))

    def abort(self) -> None:
        if not self.writer.closing:
            self.writer.emit(frames.goaway(self.table.last_stream_id, NO_ERROR))
            self._end_calls()
        if self.writer.transport is not None:
            self.writer.transport.abort()

    def _on_drained(self) -> None:
        if self.table.is_draining:
            self._close()

    def _end_calls(self) -> None:
        self.writer.flush()
        self.writer.closing = True  # nothing is sent from now on
        self.table.is_accepting = False  # the client retries streams after the one in GOAWAY
        self._keepalive.close()
        self._cancel_streams()

    def _close(self) -> None:
        self._end_calls()
        transport = self.writer.transport
        if transport is not None:
            if not self.writer.is_thread_sending:
                transport.close()
            # Abort after a delay, because a client that doesn't read would keep the socket open.
            self._linger = self._context.loop.call_later(
                self._context.limits.linger_seconds, transport.abort
            )

    def _cancel_streams(self) -> None:
        """Cancel all open streams, a few at a time, so that the event loop isn't blocked."""
        streams = self.table.streams
        count = min(len(streams), STREAMS_CANCELLED_PER_TURN)
        for _ in range(count):
            _, stream = streams.popitem()
            self.writer.discard_queue(stream)
            stream.closed()
        # Deduct the estimated cost of the cancellations from the time for this loop iteration.
        self._turns.charge(TASK_SECONDS * (1 + count // 16))
        if streams:
            self._turns.add(self._cancel_streams)
        elif self.writer.transport is None:
            self._context.lost(self)


def _ignore() -> None:
    pass
