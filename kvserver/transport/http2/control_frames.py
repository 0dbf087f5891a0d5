"""Handles the HTTP/2 frames that aren't part of a request, such as PING (RFC 9113 §6)."""

from __future__ import annotations

from typing import Final

from kvserver.transport.errors import (
    ENHANCE_YOUR_CALM,
    FLOW_CONTROL_ERROR,
    FRAME_SIZE_ERROR,
    PROTOCOL_ERROR,
    ConnectionFault,
)
from kvserver.transport.http2 import frames
from kvserver.transport.http2.keepalive import DRAIN_PAYLOAD, PingPolicy
from kvserver.transport.http2.stream_table import StreamTable

PING_ACK_DELAY_SECONDS: Final = 0.05
"""How long the server waits before it acknowledges a ping that follows a response.

grpc-go sends a ping after every response to measure the bandwidth, but not while an earlier ping is
unacknowledged. So the delay reduces the number of pings. There is no delay while responses are
queued, because the client needs the measurement to enlarge its flow-control window."""


class ControlFrames:
    """Handles a connection's SETTINGS, PING and other frames that carry no request data."""

    def __init__(self, table: StreamTable, limits_pings: bool) -> None:
        """Without `limits_pings`, a client may ping at any interval that isn't a flood."""
        limits = table.limits
        self._limits_pings = limits_pings
        self._table = table
        self._writer = table.writer
        self._pings = PingPolicy(limits.ping_interval_seconds_min, limits.ping_without_stream)

    def on_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Handle one frame. Raises `ConnectionFault` if it is invalid or part of a flood."""
        if kind == frames.WINDOW_UPDATE:
            self._on_window_update(stream_id, payload)
        elif kind == frames.PING:
            self._on_ping(flags, stream_id, payload)
        elif kind == frames.RST_STREAM:
            self._on_rst_stream(stream_id, payload)
        elif kind == frames.SETTINGS:
            self._on_settings(flags, stream_id, payload)
        elif kind == frames.PRIORITY:
            self._on_priority(stream_id, payload)
        elif kind == frames.GOAWAY:
            self._on_goaway(stream_id, payload)
        elif kind == frames.PUSH_PROMISE:
            raise ConnectionFault(PROTOCOL_ERROR, "a client must not send PUSH_PROMISE")
        else:
            self._table.count_control_frame()  # unknown types are ignored (RFC 9113 §5.5)

    def _on_priority(self, stream_id: int, payload: bytes) -> None:
        self._table.count_control_frame()
        if stream_id == 0:
            raise ConnectionFault(PROTOCOL_ERROR, "PRIORITY must not be sent on stream 0")
        if len(payload) != 5:
            raise ConnectionFault(FRAME_SIZE_ERROR, "PRIORITY payload must be 5 bytes")
        if frames.uint31_at(payload, 0) == stream_id:
            raise ConnectionFault(PROTOCOL_ERROR, "a stream must not depend on itself")

    def _on_rst_stream(self, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise ConnectionFault(FRAME_SIZE_ERROR, "RST_STREAM payload must be 4 bytes")
        if self._table.is_idle(stream_id):
            raise ConnectionFault(PROTOCOL_ERROR, "RST_STREAM on a stream that was never opened")
        self._table.count_control_frame()
        self._table.half_open.pop(stream_id, None)
        stream = self._table.streams.get(stream_id)
        if stream is not None:
            self._table.drop(stream)

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise ConnectionFault(PROTOCOL_ERROR, "SETTINGS must be sent on stream 0")
        if flags & frames.ACK:
            if payload:
                raise ConnectionFault(FRAME_SIZE_ERROR, "a SETTINGS acknowledgement must be empty")
            return
        if len(payload) % 6:
            raise ConnectionFault(
                FRAME_SIZE_ERROR, "SETTINGS payload must be a multiple of 6 bytes"
            )
        # SETTINGS may change the window of every stream. So for the flood limit, it counts as one
        # more frame per 100 open streams.
        self._table.count_control_frame(1 + len(self._table.streams) // 100)
        # Acknowledge first: a larger window may release queued DATA, and the client expects that
        # DATA only after the acknowledgement.
        self._writer.emit(frames.SETTINGS_ACK)
        for key, value in dict(frames.parse_settings(payload)).items():
            self._apply_setting(key, value)

    def _apply_setting(self, key: int, value: int) -> None:
        if key == frames.SETTING_HEADER_TABLE_SIZE:
            self._writer.change_header_table(value)
        elif key == frames.SETTING_INITIAL_WINDOW_SIZE:
            if value > frames.WINDOW_BYTES_MAX:
                raise ConnectionFault(FLOW_CONTROL_ERROR, "initial window exceeds 2^31-1 bytes")
            if not self._writer.change_initial_window(self._table.streams, value):
                raise ConnectionFault(FLOW_CONTROL_ERROR, "stream window exceeds 2^31-1 bytes")
        elif key == frames.SETTING_MAX_FRAME_SIZE:
            if not frames.FRAME_BYTES_DEFAULT <= value <= frames.FRAME_BYTES_MAX:
                raise ConnectionFault(PROTOCOL_ERROR, "MAX_FRAME_SIZE must be from 2^14 to 2^24-1")
            self._writer.frame_bytes_max = min(value, self._table.limits.flush_bytes)
        elif key == frames.SETTING_ENABLE_PUSH and value > 1:
            raise ConnectionFault(PROTOCOL_ERROR, "ENABLE_PUSH must be 0 or 1")

    def _on_ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise ConnectionFault(PROTOCOL_ERROR, "PING must be sent on stream 0")
        if len(payload) != 8:
            raise ConnectionFault(FRAME_SIZE_ERROR, "PING payload must be 8 bytes")
        if flags & frames.ACK:
            if payload == DRAIN_PAYLOAD and self._table.is_draining:
                self._table.stop_accepting()
            return
        self._table.count_control_frame()
        writer = self._writer
        loop = self._table.context.loop
        follows_response = writer.output_seen
        writer.output_seen = False
        if follows_response and not writer.unsent_bytes:
            loop.call_later(PING_ACK_DELAY_SECONDS, writer.emit, frames.ping(payload, ack=True))
        else:
            writer.emit(frames.ping(payload, ack=True))
        has_streams = bool(self._table.streams)
        if self._limits_pings and self._pings.too_many(loop.time(), follows_response, has_streams):
            raise ConnectionFault(ENHANCE_YOUR_CALM, "too_many_pings")

    def _on_goaway(self, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise ConnectionFault(PROTOCOL_ERROR, "GOAWAY must be sent on stream 0")
        if len(payload) < 8:
            raise ConnectionFault(FRAME_SIZE_ERROR, "GOAWAY payload must be at least 8 bytes")
        self._table.count_control_frame()

    def _on_window_update(self, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise ConnectionFault(FRAME_SIZE_ERROR, "WINDOW_UPDATE payload must be 4 bytes")
        self._table.count_control_frame()
        increment = frames.uint31_at(payload, 0)
        if stream_id == 0:
            self._writer.send_window += increment
            if not increment:
                raise ConnectionFault(PROTOCOL_ERROR, "WINDOW_UPDATE increment must not be 0")
            if self._writer.send_window > frames.WINDOW_BYTES_MAX:
                raise ConnectionFault(FLOW_CONTROL_ERROR, "connection window exceeds 2^31-1 bytes")
            self._writer.pump()
            return
        if self._table.is_idle(stream_id):
            raise ConnectionFault(PROTOCOL_ERROR, "WINDOW_UPDATE on a stream that was never opened")
        stream = self._table.streams.get(stream_id)
        if stream is None:
            return
        stream.send_window += increment
        if not increment:
            self._table.reset(stream, PROTOCOL_ERROR)
        elif stream.send_window > frames.WINDOW_BYTES_MAX:
            self._table.reset(stream, FLOW_CONTROL_ERROR)
        else:
            self._writer.window_opened(stream)
