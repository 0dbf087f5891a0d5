"""HTTP/2 frames of gRPC calls, for clients that write to a plain socket."""

from __future__ import annotations

import struct

from hpack import Encoder

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME = struct.Struct(">HBBBI")
"""HTTP/2 frame header: length (upper 16 and lower 8 bits), type, flags, stream ID."""
MESSAGE = struct.Struct(">BI")
"""gRPC message header: compressed flag, length."""

DATA, HEADERS, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 4, 6, 7, 8
END_STREAM, END_HEADERS, ACK = 0x1, 0x4, 0x1
WINDOW_MAX = 2**31 - 1
WINDOW_DEFAULT = 65535


def frame(kind: int, flags: int, stream_id: int, payload: bytes) -> bytes:
    length = len(payload)
    return FRAME.pack(length >> 8, length & 0xFF, kind, flags, stream_id) + payload


def client_opening() -> bytes:
    """Return the client preface and settings, with the largest receive window so that flow control
    never limits the server."""
    settings = struct.pack(">HIHI", 0x2, 0, 0x4, WINDOW_MAX)
    return (
        PREFACE
        + frame(SETTINGS, 0, 0, settings)
        + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW_MAX - WINDOW_DEFAULT))
    )


def headers_of(path: str, authority: str) -> list[tuple[str, str]]:
    """Return the request headers of a gRPC call."""
    return [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", authority),
        ("content-type", "application/grpc"),
        ("user-agent", "keydeck-bench/1"),
        ("te", "trailers"),
    ]


def message(body: bytes) -> bytes:
    return MESSAGE.pack(0, len(body)) + body


def open_stream(path: str) -> bytes:
    """Return the HEADERS frame of a connection's first call, which has the stream ID 1."""
    return frame(HEADERS, END_HEADERS, 1, Encoder().encode(headers_of(path, "x")))


def calls(path: str, body: bytes, count: int) -> bytes:
    """Return a connection's first `count` calls, each with one message. As with gRPC clients, only
    the first has literal headers, and the others refer to the HPACK dynamic table."""
    encoder, headers, data = Encoder(), headers_of(path, "x"), message(body)
    first, later = encoder.encode(headers), encoder.encode(headers)
    return b"".join(
        frame(HEADERS, END_HEADERS, stream_id, first if stream_id == 1 else later)
        + frame(DATA, END_STREAM, stream_id, data)
        for stream_id in range(1, 2 * count, 2)
    )
