"""Unary gRPC calls over a plain socket, five times cheaper than with a library.

A comparison makes a hundred thousand calls, and their client took half of the time. Large requests,
TLS and metadata aren't supported; those use grpcio (see `Driver.do_call`).
"""

from __future__ import annotations

import socket
import struct
from urllib.parse import unquote

from hpack import Decoder, Encoder, NeverIndexedHeaderTuple

from bench.frames import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME,
    GOAWAY,
    HEADERS,
    MESSAGE,
    PING,
    PREFACE,
    SETTINGS,
    WINDOW_DEFAULT,
    WINDOW_MAX,
    WINDOW_UPDATE,
    frame,
    headers_of,
)

BODY_BYTES_MAX = 16_000
"""Size limit of a request: it must fit in one frame and in a stream's initial window."""
SETTING_TABLE_SIZE, SETTING_PUSH, SETTING_WINDOW = 1, 2, 4
OPENING = (
    PREFACE
    # Without a dynamic table equal blocks mean equal fields, so each block is decoded once.
    + frame(
        SETTINGS,
        0,
        0,
        struct.pack(">HIHIHI", SETTING_TABLE_SIZE, 0, SETTING_PUSH, 0, SETTING_WINDOW, WINDOW_MAX),
    )
    + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW_MAX - WINDOW_DEFAULT))
)
Answer = tuple[int, str, bytes]
"""The result of a call: gRPC status code, error message and encoded response."""


class UnaryConnection:
    """An HTTP/2 connection for unary calls. Calls raise OSError if the connection is lost, or if
    nothing arrives for `seconds_max`."""

    def __init__(self, endpoint: str, seconds_max: float) -> None:
        host, _, port = endpoint.rpartition(":")
        self._authority = endpoint
        self._socket = socket.create_connection((host, int(port)), timeout=seconds_max)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.sendall(OPENING)
        self._decoder = Decoder()
        self._decoded: dict[bytes, dict[str, str]] = {}
        self._blocks: dict[str, bytes] = {}
        self._stream_id = -1
        self._window = WINDOW_DEFAULT
        self._received = bytearray()

    def close(self) -> None:
        self._socket.close()

    def call(self, path: str, body: bytes) -> Answer:
        assert len(body) <= BODY_BYTES_MAX
        while self._window < len(body) + MESSAGE.size:
            self._control(*self._next_frame())
        self._window -= len(body) + MESSAGE.size
        self._stream_id += 2
        request = MESSAGE.pack(0, len(body)) + body
        self._socket.sendall(
            frame(HEADERS, END_HEADERS, self._stream_id, self._block(path))
            + frame(DATA, END_STREAM, self._stream_id, request)
        )
        return self._answer()

    def _block(self, path: str) -> bytes:
        block = self._blocks.get(path)
        if block is None:
            fields = headers_of(path, self._authority)
            block = Encoder().encode([NeverIndexedHeaderTuple(*field) for field in fields])
            self._blocks[path] = block
        return block

    def _answer(self) -> Answer:
        message = b""
        while True:
            kind, flags, stream_id, payload = self._next_frame()
            if stream_id != self._stream_id or kind == WINDOW_UPDATE:
                self._control(kind, flags, stream_id, payload)
            elif kind == DATA:
                message += payload
            elif kind == HEADERS:
                assert flags & END_HEADERS and not flags & 0x28, "a plain block of header fields"
                fields = self._decode(payload)
                if flags & END_STREAM:
                    code = int(fields["grpc-status"])
                    return code, unquote(fields.get("grpc-message", "")), message[MESSAGE.size :]
            else:
                raise ConnectionError(f"unexpected frame of type {kind}")

    def _decode(self, block: bytes) -> dict[str, str]:
        fields = self._decoded.get(block)
        if fields is None:
            fields = self._decoded[block] = dict(self._decoder.decode(block))
        return fields

    def _control(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        if kind == PING and not flags & ACK:
            self._socket.sendall(frame(PING, ACK, 0, payload))
        elif kind == SETTINGS and not flags & ACK:
            self._socket.sendall(frame(SETTINGS, ACK, 0, b""))
        elif kind == WINDOW_UPDATE and stream_id == 0:
            self._window += int.from_bytes(payload)
        elif kind == GOAWAY:
            raise ConnectionError(f"the server closed the connection: {payload!r}")
        # A finished stream may still be reset: Go's server does so if it responded before it had
        # read the end of the request.

    def _next_frame(self) -> tuple[int, int, int, bytes]:
        received = self._received
        self._fill(FRAME.size)
        high, low, kind, flags, stream_id = FRAME.unpack_from(received)
        end = FRAME.size + (high << 8 | low)
        self._fill(end)
        payload = bytes(received[FRAME.size : end])
        del received[:end]
        return kind, flags, stream_id, payload

    def _fill(self, size: int) -> None:
        while len(self._received) < size:
            data = self._socket.recv(1 << 18)
            if not data:
                raise ConnectionError("closed by the server")
            self._received += data
