"""Sends the frames of an HTTP/2 connection, observing flow control.

Output passes through up to three stages:

1. *Queued*: DATA waits in its stream's queue while a flow-control window is used up or the socket
   is full. `SendOrder` chooses which stream sends next.
2. *Pending*: the `emit` methods collect the frames that are ready to be sent.
3. *Flushed*: all pending frames go to the socket in one write. A thread may do a large write.

Invariants:

- DATA never exceeds `send_window`, the connection's remaining flow-control window.
- A stream is in `_sendable` exactly while it has queued output and an open window.
- No frame of a stream follows its trailers.

Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from struct import Struct
from typing import Final

from kvserver.transport.grpc.framing import PREFIX_BYTES
from kvserver.transport.http2 import frames, hpack_encoder
from kvserver.transport.http2.send_order import SendOrder
from kvserver.transport.http2.stream import Http2Stream
from kvserver.transport.limits import TransportLimits
from kvserver.transport.outbox import Outbox
from kvserver.transport.remote import Remote
from kvserver.transport.sending_threads import PARTS_MAX, SendingThreads

_RESPONSE: Final = hpack_encoder.GRPC_RESPONSE
_TRAILERS: Final = hpack_encoder.GRPC_OK_TRAILERS

# A small unary response is three frames: HEADERS, DATA and the trailers. For speed, one struct
# packs everything before the body, and another everything after it. The `_START` constants are the
# first 5 bytes of a frame header: length, type and flags.
_REPLY_HEAD: Final = Struct(f">5sL{len(_RESPONSE)}sHBHLBL")
_REPLY_TAIL: Final = Struct(f">5sL{len(_TRAILERS)}s")
_HEADERS_START: Final = frames.frame(frames.HEADERS, frames.END_HEADERS, 0, _RESPONSE)[:5]
_TRAILERS_START: Final = frames.frame(
    frames.HEADERS, frames.END_HEADERS | frames.END_STREAM, 0, _TRAILERS
)[:5]
_pack_reply_head: Final = _REPLY_HEAD.pack
_pack_tail: Final = _REPLY_TAIL.pack


class FrameWriter:
    """Collects the outgoing frames of one connection, and writes them to the socket."""

    def __init__(
        self,
        transport: asyncio.Transport,
        on_writable: Callable[[], None],
        limits: TransportLimits,
        outbox: Outbox,
        remote: Remote,
        threads: SendingThreads | None = None,
    ) -> None:
        self.on_writable = on_writable
        self._outbox = outbox
        self._remote = remote
        self._record_growth = remote.record_growth
        self.limits = limits
        self.transport: asyncio.Transport | None = transport
        """The socket's transport; None once the connection is lost."""
        self.send_window = frames.WINDOW_BYTES_DEFAULT
        self.initial_window = frames.WINDOW_BYTES_DEFAULT
        self.frame_bytes_max = frames.FRAME_BYTES_DEFAULT
        self.bytes_sent = 0
        self.stream_message_count = 0
        """Number of messages that streaming calls have sent and received."""
        self.unsent_bytes = 0
        """Total size of the response data that is queued in the connection's streams."""
        self.closing = False
        self.write_paused = False
        """Whether the socket is full or a thread is writing to it."""
        self.output_seen = False
        """Whether the server has sent HEADERS or DATA since the client's last ping. If so, the next
        ping doesn't count as too frequent."""
        self._out: list[bytes | memoryview] = []
        self.pending_bytes = 0
        self.is_flush_due = False
        self._threads = None if remote.is_tls else threads  # only the event loop can encrypt
        self.is_thread_sending = False
        self._table_update_due = False
        self._encoder_table_bytes = 4096
        self._sendable = SendOrder()
        self._output_at_pause = 0
        self.is_streaming = True
        """Whether the most recently dequeued DATA belonged to a streaming response. If so, the
        memory budget counts the socket's buffer as stream output, and otherwise as unary
        responses."""

    # Frames out

    def emit(self, data: bytes) -> None:
        """Add encoded frames to the pending output, and schedule a flush."""
        self._out.append(data)
        self.pending_bytes += len(data)
        if not self.is_flush_due:
            self.is_flush_due = True
            self._outbox.add(self)

    def emit_headers(self, stream_id: int, block: bytes, end_stream: bool) -> None:
        if self._table_update_due:
            self._table_update_due = False
            block = hpack_encoder.TABLE_SIZE_ZERO + block
        self.output_seen = True
        flags = frames.END_STREAM if end_stream else 0
        size = self.frame_bytes_max
        if len(block) <= size:
            self.emit(frames.frame(frames.HEADERS, flags | frames.END_HEADERS, stream_id, block))
            return
        self.emit(frames.frame(frames.HEADERS, flags, stream_id, block[:size]))
        for start in range(size, len(block), size):
            last = frames.END_HEADERS if start + size >= len(block) else 0
            piece = block[start : start + size]
            self.emit(frames.frame(frames.CONTINUATION, last, stream_id, piece))

    def emit_reply(self, stream: Http2Stream, body: bytes) -> bool:
        """Try to send a whole unary response, with one DATA frame. Return whether it was sent."""
        size = len(body) + PREFIX_BYTES
        if (
            size > self.send_window
            or size > stream.send_window
            or size > self.frame_bytes_max
            or self._table_update_due
        ):
            return False
        self.send_window -= size
        stream_id = stream.stream_id
        self._out.append(
            _pack_reply_head(
                _HEADERS_START,
                stream_id,
                _RESPONSE,
                size >> 8,  # the DATA frame's length, in 16 + 8 bits
                size & 0xFF,
                0,  # its type and flags
                stream_id,
                0,  # the message isn't compressed
                size - PREFIX_BYTES,
            )
            + body
            + _pack_tail(_TRAILERS_START, stream_id, _TRAILERS)
        )
        self.pending_bytes += size
        self.output_seen = True
        if not self.is_flush_due:
            self.is_flush_due = True
            self._outbox.add(self)
        return True

    def emit_messages(self, stream: Http2Stream, messages: bytes, count: int) -> bool:
        """Try to send `count` gRPC messages in one DATA frame. Return whether they were sent."""
        size = len(messages)
        if (
            size > self.send_window
            or size > stream.send_window
            or size > self.frame_bytes_max
            or self.write_paused
            or stream.queued_bytes
        ):
            return False
        self.send_window -= size
        stream.send_window -= size
        self.emit(frames.header(frames.DATA, 0, stream.stream_id, size) + messages)
        self.stream_message_count += count
        self.output_seen = True
        return True

    def flush(self) -> None:
        """Write the collected output to the socket in one call."""
        self.is_flush_due = False
        out = self._out
        if not out or self.is_thread_sending:
            return
        if self.pending_bytes >= self.limits.thread_bytes_min and self._send_in_thread():
            return
        data = out[0] if len(out) == 1 else b"".join(out)
        out.clear()
        self.pending_bytes = 0
        self.bytes_sent += len(data)
        if self.transport is not None and not self.closing:
            self.transport.write(data)
            self._record_growth(len(data))

    def _send_in_thread(self) -> bool:
        """Hand the pending output to a thread that writes it to the socket. Return False if that
        isn't possible, so that the caller must write the output."""
        threads = self._threads
        transport = self.transport
        if (
            threads is None
            or transport is None
            or self.closing
            or len(self._out) > PARTS_MAX
            or transport.get_write_buffer_size()
            or not threads.send(transport, self._out, self._on_thread_done)
        ):
            return False
        parts = self._out
        self._out = []
        self.pending_bytes = 0
        self.bytes_sent += sum(map(len, parts))
        self.is_thread_sending = True
        self.pause_writing()
        return True

    def _on_thread_done(self, rest: list[bytes | memoryview]) -> None:
        """Resume writing after a sending thread has finished; `rest` is what it couldn't send."""
        self.is_thread_sending = False
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        if self.closing:
            transport.writelines([*rest, *self._out])
            transport.close()
            return
        if rest:
            later_parts = rest[1:]
            size = sum(map(len, later_parts))
            self._out[:0] = later_parts
            self.pending_bytes += size
            self.bytes_sent -= size
            # Give only the first part to the transport. With a buffer limit of 0, the transport
            # calls `resume_writing` as soon as the socket has accepted that part.
            transport.set_write_buffer_limits(high=0)
            transport.write(rest[0])
            transport.set_write_buffer_limits(high=self.limits.socket_high_water_bytes)
            if transport.get_write_buffer_size():
                return
        self.resume_writing()

    # Flow control

    def enqueue(self, stream: Http2Stream, parts: Sequence[bytes]) -> None:
        """Queue `parts` as the stream's DATA, and send as much as flow control allows."""
        if stream.queue is None:
            stream.queue = deque()
        stream.queue.extend(parts)
        size = sum(map(len, parts))
        stream.queued_bytes += size
        self.unsent_bytes += size
        account = self._remote.streams if stream.is_streaming else self._remote.responses
        account.add_unsent(size)
        self._record_growth(size)
        self.window_opened(stream)

    def discard_queue(self, stream: Http2Stream) -> None:
        self._sendable.discard(stream)
        self.unsent_bytes -= stream.queued_bytes
        stream.queued_bytes = 0
        stream.queue = None

    def window_opened(self, stream: Http2Stream) -> None:
        """Let the stream send again if it has queued output and its flow-control window is open."""
        if stream.queued_bytes and stream.send_window > 0:
            self._sendable.add(stream)
            self.pump()

    def pump(self) -> None:
        """Send as much queued DATA as flow control allows.

        Large responses are limited to one write per iteration of the event loop. Otherwise a fast
        client, whose socket never fills, would keep other calls from running."""
        sendable = self._sendable
        limits = self.limits
        frame_bytes = self.frame_bytes_max
        if self.unsent_bytes < limits.thread_bytes_min:
            flush_bytes = limits.flush_bytes
        elif self._threads is None:
            flush_bytes = limits.thread_bytes_min  # sending this much with TLS takes about 2 ms
        else:
            flush_bytes = limits.thread_bytes_max
        while self.send_window > 0 and not self.write_paused:
            stream = sendable.next()
            if stream is None:
                break
            frame_count = 1
            if not sendable.is_alternating:
                frame_count += max(flush_bytes - self.pending_bytes, 0) // frame_bytes
            size = min(self.send_window, stream.send_window, frame_count * frame_bytes)
            size = min(size, stream.queued_bytes)
            self.send_window -= size
            stream.send_window -= size
            self.unsent_bytes -= size
            self.output_seen = True
            self.is_streaming = stream.is_streaming
            self._emit_data(stream.stream_id, stream.take(size), size)
            if not stream.queued_bytes or stream.send_window <= 0:
                sendable.discard(stream)
            if not stream.queued_bytes:
                stream.drained()
            if self.pending_bytes > flush_bytes:
                self.flush()
                if sendable.pause_large():
                    self._outbox.loop.call_soon(self._resume_large)

    def _resume_large(self) -> None:
        self._sendable.resume_large()
        if not self.closing:
            self.pump()

    def _emit_data(self, stream_id: int, parts: list[bytes | memoryview], size: int) -> None:
        """Emit `parts`, `size` bytes in total, as DATA frames without copying them."""
        out = self._out
        frame_bytes = self.frame_bytes_max
        room = min(size, frame_bytes)  # bytes that the current frame still needs
        unframed = size - room  # bytes for the following frames
        header = frames.header(frames.DATA, 0, stream_id, room)
        self.emit(header)
        self.pending_bytes += size
        for part in parts:
            at = 0
            length = len(part)
            if length > room:
                view = memoryview(part)
                while length - at > room:
                    out.append(view[at : at + room])
                    at += room
                    room = min(unframed, frame_bytes)
                    unframed -= room
                    if room < frame_bytes:
                        header = frames.header(frames.DATA, 0, stream_id, room)
                    out.append(header)
                out.append(view[at:])
            else:
                out.append(part)
            room -= length - at

    def change_initial_window(self, streams: dict[int, Http2Stream], size: int) -> bool:
        """Apply a new initial window size to all streams (RFC 9113 §6.9.2). Return False if a
        stream's window exceeds the protocol's maximum."""
        delta = size - self.initial_window
        self.initial_window = size
        for stream in streams.values():
            stream.send_window += delta
            if stream.send_window > frames.WINDOW_BYTES_MAX:
                return False
            if stream.send_window <= 0:
                self._sendable.discard(stream)
            elif stream.queued_bytes:
                self._sendable.add(stream)
        self.pump()
        return True

    def change_header_table(self, size: int) -> None:
        """Handle the client's SETTINGS_HEADER_TABLE_SIZE. If the client lowered the HPACK table
        size, the next response header block confirms the change."""
        if size < self._encoder_table_bytes:
            self._encoder_table_bytes = 0
            self._table_update_due = True

    # Socket backpressure

    @property
    def is_congested(self) -> bool:
        """Whether the connection must stop reading requests, because too much output has
        accumulated since the socket became full.

        A full socket alone doesn't stop the reading, because lease renewals must not wait for large
        responses."""
        if not self.write_paused:
            return False
        bytes_since_pause = self.bytes_sent + self.pending_bytes - self._output_at_pause
        return bytes_since_pause > self.limits.flush_bytes

    def pause_writing(self) -> None:
        self.write_paused = True
        self._output_at_pause = self.bytes_sent + self.pending_bytes

    def resume_writing(self) -> None:
        self.write_paused = False
        self.pump()
        self.flush()
        self.on_writable()
