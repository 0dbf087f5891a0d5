"""Fuzzes HTTP/2 frames, HPACK and gRPC framing. Afterwards the member must serve other clients, and
no connection may be left open."""

from __future__ import annotations

from pathlib import Path

import hpack

from kvserver.transport.http2 import frames
from tests.fuzz import api
from tests.fuzz.choices import Choices
from tests.fuzz.member import grpc_headers, grpc_message, running

HEADERS = {
    "grpc-timeout": ("1S", "1n", "99999999H"),
    "grpc-encoding": ("gzip", "identity"),
    "content-length": ("5",),
    "token": ("a.1",),
    "hasleader": ("true",),
    "client-api-version": ("3.7",),
    "a-bin": ("YQ",),
    "connection": ("close",),
    "Upper": ("a",),
    ":path": ("/health", "/v3/kv/range", "/v3/watch"),
    ":method": ("GET", "CONNECT"),
    "content-type": ("application/json", "application/grpc+proto"),
}


class Client:
    def __init__(self, choose: Choices) -> None:
        self.choose = choose
        self.encoder = hpack.Encoder()
        self.last_stream = -1

    def stream(self) -> int:
        return self.choose.number(max(self.last_stream, 0)) % 2**32

    def frame(self, kind: int, flags: int, stream: int, payload: bytes) -> bytes:
        choose = self.choose
        if choose.one_in(12) and kind in (frames.DATA, frames.HEADERS):
            flags, payload = flags | frames.PADDED, b"\2" + payload + b"\0\0"
        if choose.one_in(60):
            flags ^= choose.below(256)
        return choose.damaged(frames.frame(kind, flags, stream, choose.damaged(payload, 40)), 120)

    def call(self) -> bytes:
        choose, path = self.choose, api.choose_method(self.choose)
        self.last_stream += 2
        headers = dict(grpc_headers(path))
        for _ in choose.up_to(2):
            name = choose.one_of(list(HEADERS))
            headers[name] = choose.text(*HEADERS[name])[:600]
        if choose.one_in(12):
            self.encoder.header_table_size = choose.one_of((0, 64, 4096, 5000))
        block = self.encoder.encode(headers.items(), huffman=choose.one_in(2))
        *first, last = choose.pieces(block) if choose.one_in(4) else [block]
        data, kind = b"", frames.HEADERS
        for piece, flags in [*((piece, 0) for piece in first), (last, frames.END_HEADERS)]:
            data += self.frame(kind, flags, self.last_stream, piece)
            kind = frames.CONTINUATION
        body = grpc_message(api.request(choose, api.METHODS[path].input_type, api.KNOWN)[:9000])
        *first, last = choose.pieces(choose.damaged(body, 8))
        data += b"".join(self.frame(frames.DATA, 0, self.last_stream, piece) for piece in first)
        return data + self.frame(frames.DATA, not choose.one_in(4), self.last_stream, last)

    def other_frame(self) -> bytes:
        choose, number = self.choose, self.choose.number() % 2**32
        flags = choose.one_of((0, 0, frames.ACK, frames.END_HEADERS | frames.PRIORITY_FLAG | 1))
        kind, stream, payload = choose.one_of(
            (
                (frames.WINDOW_UPDATE, choose.one_of((0, self.stream())), number.to_bytes(4)),
                (frames.SETTINGS, 0, choose.below(8).to_bytes(2) + number.to_bytes(4)),
                (frames.RST_STREAM, self.stream(), number.to_bytes(4)),
                (frames.PRIORITY, self.stream(), number.to_bytes(5)),
                (frames.PING, 0, number.to_bytes(8)),
                (frames.GOAWAY, 0, number.to_bytes(8)),
                (frames.DATA, self.stream(), grpc_message(b"")),
                (choose.below(12), self.stream(), choose.blob()),
            )
        )
        return self.frame(kind, flags, stream, payload) * choose.one_of((1, 1, 1, 1, 2, 150))


async def run(choose: Choices, directory: Path) -> None:
    async with running(directory) as member:
        for _ in choose.up_to(10):
            wire, client = member.connect(is_tls=choose.one_in(3)), Client(choose)
            wire.send(choose.damaged(frames.PREFACE + frames.settings([]), 30))
            for _ in choose.up_to(12):
                data = client.call() if choose.one_in(2) else client.other_frame()
                await wire.send_slowly(choose, data)
            await member.expect_closed(wire)
