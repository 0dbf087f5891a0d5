"""One HTTP/2 connection: frames in, streams, frames out (RFC 9113).

`data_received` parses whole frames and hands requests to their handlers at once; the two frames of
the common unary call (HEADERS whose block is known, one DATA with the whole message) are handled
inline. After a slice of input the rest waits until other connections have had theirs (turns.py).
Everything rarer is in `control.py`, everything about sending in `output.py`.

Invariants: frames are handled in order; a frame is looked at only when it is whole; between the
frames of a header block nothing else is accepted; while the socket has no room for our output, no
input is parsed; while whole frames are held, the socket is not read. Every protocol error of the
client is answered with RST_STREAM or GOAWAY, and never raises an exception. Owner: the loop.
"""

from __future__ import annotations

import asyncio
from typing import Final

from kvserver.transport.endpoint import Endpoint
from kvserver.transport.errors import (
    FRAME_SIZE_ERROR,
    INTERNAL_ERROR,
    PROTOCOL_ERROR,
    ConnectionFault,
)
from kvserver.transport.grpc.framing import message_length
from kvserver.transport.http2 import frames
from kvserver.transport.http2.connection_control import ConnectionControl
from kvserver.transport.http2.unary_call import UnaryCall
from kvserver.transport.remote import Remote
from kvserver.transport.turns import CLOCK_CHECK_BYTES, SLICE_BYTES

_ID: Final = frames.STREAM_ID_MAX  # without the reserved bit


class Http2Connection(ConnectionControl, asyncio.Protocol):
    def __init__(self, endpoint: Endpoint, transport: asyncio.Transport, remote: Remote) -> None:
        super().__init__(endpoint, transport, remote)
        self._held = b""
        self._handled = 0
        """Number of bytes in `_held` that have been processed. The rest is copied once, not for
        each slice."""
        self._turns = endpoint.turns
        self._awaits_turn = False
        self._parsing = False
        self._settings_came = False

    # Called by the event loop

    def data_received(self, data: bytes) -> None:
        self.bytes_received += len(data)
        self.keepalive.on_read()
        if self._held:
            data = self._held[self._handled :] + data
            self._handled = 0
        if self.write_paused or self._awaits_turn:
            self._held = data
            return
        if not self._settings_came and len(data) > 3:
            if data[3] != frames.SETTINGS:
                self.fault(PROTOCOL_ERROR, "the first frame is not SETTINGS")
                return
            self._settings_came = True
        if self._turns.count():
            self._held = data
            self._await_turn()
        else:
            self._parse(data, 0)

    def eof_received(self) -> bool | None:
        return None

    def pause_writing(self) -> None:
        super().pause_writing()
        if self.transport is not None:
            self.transport.pause_reading()

    def resume_writing(self) -> None:
        super().resume_writing()
        if not self._parsing and not self._awaits_turn:
            self._go_on()

    def connection_lost(self, error: Exception | None) -> None:
        self._held = b""
        self.lost()

    # Turns

    def _await_turn(self) -> None:
        self._awaits_turn = True
        if self.transport is not None:
            self.transport.pause_reading()
        self._turns.add(self._take_turn)

    def _take_turn(self) -> None:
        self._awaits_turn = False
        self._go_on()

    def _go_on(self) -> None:
        """Process the held input; when it is empty, read from the socket again."""
        if self._held and not self.write_paused:
            self._parse(self._held, self._handled)
        if not (self.write_paused or self._awaits_turn or self.closing or self.transport is None):
            self.transport.resume_reading()

    # Parsing

    def _parse(self, data: bytes, position: int) -> None:
        # Output of this turn leaves at its end, without a trip through the loop.
        flush_was_due, self._flush_due = self._flush_due, True
        self._parsing = True
        try:
            position = self._frames(data, position)
        except ConnectionFault as fault:
            self.fault(fault.code, fault.reason)
        except Exception as error:
            fields = {"peer": self.remote.address, "error": repr(error), "exc": error}
            self.endpoint.log("error", "connection failed", fields)
            self.fault(INTERNAL_ERROR, "internal error")
        self._parsing = False
        if self.closing:
            self._held, self._handled = b"", 0
        elif self._awaits_turn or self.write_paused:
            self._held, self._handled = data, position
        else:
            self._held, self._handled = data[position:], 0
        if flush_was_due:
            return
        self.flush()

    def _frames(self, data: bytes, position: int) -> int:
        """Handles a slice of the whole frames from `position` on; where the next one begins."""
        size = len(data)
        turns = self._turns
        slice_end = position + SLICE_BYTES
        check_at = position + CLOCK_CHECK_BYTES
        streams = self.streams
        while size - position >= 9:
            length = data[position] << 16 | data[position + 1] << 8 | data[position + 2]
            kind, flags = data[position + 3], data[position + 4]
            stream_id = frames.uint32_at(data, position + 5)
            start = position + 9
            end = start + length
            if length > frames.FRAME_BYTES_DEFAULT:
                raise ConnectionFault(FRAME_SIZE_ERROR, "frame too long")
            if end > size:
                break
            if position > check_at or turns.is_over:
                if turns.check_clock() or position > slice_end:
                    self._await_turn()
                    break
                check_at = position + CLOCK_CHECK_BYTES
            position = end
            if self.continued_block is not None and kind != frames.CONTINUATION:
                raise ConnectionFault(PROTOCOL_ERROR, "header block interrupted")
            if kind == 0:
                stream = streams.get(stream_id)
                # The common DATA: all of one uncompressed message, and the end of the request.
                if (
                    flags == 1
                    and type(stream) is UnaryCall
                    and stream._reader is None
                    and length >= 5
                    and not data[start]
                    and message_length(data, start) == length - 5
                    and length - 5 <= stream.method.request_bytes_max
                    and stream.head.content_length in (None, length)
                    and not stream.ended
                ):
                    self.receive_window -= length
                    if self.receive_window < self.receive_window_low:
                        self.restore_receive_window()
                    stream.ended = True
                    stream.dispatch(data[start + 5 : end])
                    if self._out_bytes > self.flush_bytes:
                        self.flush()
                    if self.write_paused:
                        break
                else:
                    self.on_data(stream_id & _ID, flags, data[start:end])
            elif kind == 1 and flags & 0x2C == 4:
                self.on_header_block(stream_id & _ID, flags, data[start:end])
            else:
                self.on_frame(kind, flags, stream_id & _ID, data[start:end])
            if self.closing:
                break
        return position
