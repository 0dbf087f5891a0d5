"""HTTP/2 requests encoded in advance, so that the generator needs little processor time.

A connection's first call has literal headers, which are added to the HPACK dynamic table. All later
calls repeat one short block of indexes, as gRPC clients do. With a deadline the `grpc-timeout`
value differs for each call, and so does the block.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain, repeat

from hpack import Encoder

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME = struct.Struct(">HBBBI")
"""HTTP/2 frame header: length (upper 16 and lower 8 bits), type, flags, stream ID."""
MESSAGE = struct.Struct(">BI")
"""gRPC message header: compressed flag, length."""

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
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


def headers_of(path: str, authority: str, token: str = "") -> list[tuple[str, str]]:
    """Return the request headers of a gRPC call, including the auth token if there is one."""
    signed_in = [("token", token)] if token else []
    return [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", authority),
        ("content-type", "application/grpc"),
        ("user-agent", "keydeck-bench/1"),
        ("te", "trailers"),
        *signed_in,
    ]


def header_blocks(path: str, authority: str, token: str = "") -> Iterator[bytes]:
    """Header blocks of calls without a deadline: the first is literal, all others are the same."""
    encoder = Encoder()
    headers = headers_of(path, authority, token)
    first, later = encoder.encode(headers), encoder.encode(headers)
    assert encoder.encode(headers) == later
    return chain([first], repeat(later))


def deadline_blocks(path: str, authority: str, token: str = "") -> Iterator[bytes]:
    """Header blocks of calls with a deadline of about five seconds, different for each call."""
    encoder = Encoder()
    headers = headers_of(path, authority, token)
    timeout = 4_999_999
    while True:
        # Go clients send the remaining microseconds, which are hardly ever equal.
        yield encoder.encode([*headers, ("grpc-timeout", f"{timeout}u")])
        timeout = timeout - 7 if timeout > 4_000_000 else 4_999_999


class Script:
    """The encoded calls of one connection: `data[offsets[i]:offsets[j]]` are calls i..j-1."""

    __slots__ = ("body_bytes", "count", "data", "offsets")

    def __init__(
        self, blocks: Iterator[bytes], bodies: Sequence[bytes], first_stream_id: int
    ) -> None:
        parts = list(_calls(blocks, bodies, first_stream_id))
        self.count = len(parts)
        self.offsets = [0, *accumulate(map(len, parts))]
        self.data = memoryview(b"".join(parts))
        self.body_bytes = max(map(len, bodies), default=0) + MESSAGE.size


def _calls(blocks: Iterator[bytes], bodies: Iterable[bytes], stream_id: int) -> Iterator[bytes]:
    pack, pack_message = FRAME.pack, MESSAGE.pack
    # `bodies` first, because zip would otherwise discard a header block at the end.
    for body, block in zip(bodies, blocks, strict=False):
        size = len(body) + 5
        yield b"".join(
            (
                pack(len(block) >> 8, len(block) & 0xFF, HEADERS, END_HEADERS, stream_id),
                block,
                pack(size >> 8, size & 0xFF, DATA, END_STREAM, stream_id),
                pack_message(0, len(body)),
                body,
            )
        )
        stream_id += 2


def initial_window(settings: bytes, before: int) -> int:
    """SETTINGS_INITIAL_WINDOW_SIZE in a SETTINGS payload, or the previous value."""
    for identifier, value in struct.iter_unpack(">HI", settings):
        if identifier == 4:
            before = value
    return before
