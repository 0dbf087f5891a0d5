"""A minimal gRPC client for benchmarks in which the next call depends on a response.

grpcio would need more processor time for each call than the servers that are measured.
"""

from __future__ import annotations

import select
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from google.protobuf.message import Message
from hpack import Encoder

from bench.connection import Address, Connection, ReplyFailed, keeps_table_unchanged
from bench.frames import DATA, END_HEADERS, END_STREAM, FRAME, HEADERS, MESSAGE, frame, headers_of
from bench.load import STALL_SECONDS_MAX
from bench.streams import WATCH, message


@dataclass(slots=True)
class _Call:
    on_message: Callable[[bytes], object] | None
    on_end: Callable[[], object] | None
    received: bytearray = field(default_factory=bytearray)

    def feed(self, data: memoryview) -> None:
        if self.on_message is None:
            return
        received = self.received
        received += data
        while len(received) >= (end := MESSAGE.size + int.from_bytes(received[1 : MESSAGE.size])):
            self.on_message(bytes(received[MESSAGE.size : end]))
            del received[:end]


class Channel(Connection):
    """A gRPC connection for a few small requests at a time. It ignores the server's flow
    control."""

    def __init__(self, address: Address) -> None:
        super().__init__(*address[:3])
        self.socket.setblocking(False)
        self._address = address
        self._encoder = Encoder()
        self._blocks: dict[str, bytes] = {}
        self._calls: dict[int, _Call] = {}

    def fileno(self) -> int:
        return self.socket.fileno()

    def call(
        self,
        path: str,
        request: Message,
        on_message: Callable[[bytes], object] | None = None,
        on_end: Callable[[], object] | None = None,
    ) -> None:
        """Start a call. Without `on_message`, its responses are only counted in `data_bytes`."""
        stream_id = self.next_stream_id
        self.next_stream_id += 2
        self._calls[stream_id] = _Call(on_message, on_end)
        flags = 0 if path == WATCH else END_STREAM
        self.send_raw(
            frame(HEADERS, END_HEADERS, stream_id, self._header_block(path))
            + frame(DATA, flags, stream_id, message(request.SerializeToString()))
        )

    def _header_block(self, path: str) -> bytes:
        block = self._blocks.get(path)
        if block is None:
            host, port, _, token = self._address
            block = self._encoder.encode(headers_of(path, f"{host}:{port}", token))
            if keeps_table_unchanged(block):
                self._blocks[path] = block
            else:
                self._blocks.clear()
        return block

    def dispatch(self) -> None:
        """Read once and run the callbacks. Raises `ReplyFailed` if a call has failed."""
        data = memoryview(self._rest + self.read())
        while len(data) >= FRAME.size:
            high, low, kind, flags, stream_id = FRAME.unpack_from(data)
            end = FRAME.size + (high << 8 | low)
            if end > len(data):
                break
            payload, data = data[FRAME.size : end], data[end:]
            if kind == DATA:
                self._count_data(len(payload))
                self._calls[stream_id].feed(payload)
            elif kind == HEADERS:
                self._on_headers(stream_id, flags, bytes(payload))
            else:
                self._control(kind, flags, stream_id, bytes(payload))
        self._rest = bytes(data)

    def _on_headers(self, stream_id: int, flags: int, block: bytes) -> None:
        if flags & END_STREAM:
            if block not in self._known_trailers:
                self._check_trailers(block, flags)
            if on_end := self._calls.pop(stream_id).on_end:
                on_end()
        elif block not in self._known_headers:
            self._check_headers(block, flags)


def run_until(channels: Sequence[Channel], is_done: Callable[[], object]) -> None:
    """Dispatch responses until `is_done()`. Raises `ReplyFailed` if that takes minutes."""
    end = time.perf_counter() + STALL_SECONDS_MAX
    while not is_done():
        if not _dispatch_once(channels, end):
            raise ReplyFailed(f"not done after {STALL_SECONDS_MAX} s")


def run_for(channels: Sequence[Channel], seconds: float) -> None:
    """Dispatch responses for this long."""
    end = time.perf_counter() + seconds
    while _dispatch_once(channels, end):
        pass


def _dispatch_once(channels: Sequence[Channel], end: float) -> bool:
    """Wait for responses once and dispatch them. Returns False if the time `end` has passed."""
    seconds = end - time.perf_counter()
    if seconds > 0:
        for channel in select.select(channels, (), (), seconds)[0]:
            channel.dispatch()
    return seconds > 0
