"""Passes the input of a TLS, HTTP/1.1 or WebSocket connection to its parser, a little at a time.

Parsing a large input at once would delay other connections. So the connection parses a part, and
then waits for its next *turn* in a queue of connections (turns.py).

The socket isn't read while unparsed input is buffered. The kernel's buffers then fill up, which
slows down a fast client. Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvserver.transport.turns import SLICE_BYTES, Turns


class PacedInput:
    """Buffers a connection's input, and parses it in steps so that other connections can run."""

    __slots__ = (
        "_awaits_turn",
        "_buffer",
        "_bytes_max",
        "_handle",
        "_is_reading",
        "_parsed_offset",
        "_transport",
        "_turns",
    )

    def __init__(
        self,
        turns: Turns,
        transport: asyncio.Transport,
        handle: Callable[[bytes], None],
        bytes_max: Callable[[], int],
    ) -> None:
        """`handle` is called with the received input, at most `bytes_max()` bytes at a time. If
        `bytes_max()` returns 0, the input waits until `resume` is called."""
        self._turns = turns
        self._transport = transport
        self._handle = handle
        self._bytes_max = bytes_max
        self._buffer = b""
        self._parsed_offset = 0
        """The offset up to which the buffered input (`_buffer`) has been parsed."""
        self._awaits_turn = False
        self._is_reading = True

    @property
    def held_bytes(self) -> int:
        return len(self._buffer)

    def feed(self, data: bytes, must_wait: bool = False) -> None:
        """Add input. With `must_wait`, none of it is parsed before other connections have run."""
        self._buffer = self.take_rest() + data
        if must_wait:
            self.await_turn()
            self._set_reading(False)
        self.resume()

    def take_rest(self) -> bytes:
        """Remove and return the input that hasn't been parsed yet."""
        rest = self._buffer[self._parsed_offset :] if self._buffer else b""
        self._buffer = b""
        self._parsed_offset = 0
        return rest

    def close(self) -> None:
        """Discard the input, and the callbacks that form a reference cycle with the connection."""
        self.take_rest()
        self._handle = lambda data: None
        self._bytes_max = lambda: 0

    def push_back(self, data: bytes) -> None:
        """Put `data` back into the input buffer, because the parser can't process it yet."""
        self._buffer = data + self.take_rest()

    def resume(self) -> None:
        """Parse the next part of the buffered input, now or after other connections have run."""
        if self._awaits_turn:
            return
        parsed_bytes = 0
        while self._parsed_offset < len(self._buffer):
            size = self._bytes_max()
            if not size:
                break
            if parsed_bytes and (parsed_bytes >= SLICE_BYTES or self._turns.check_clock()):
                self.await_turn()
                break
            piece = self._buffer[self._parsed_offset : self._parsed_offset + size]
            self._parsed_offset += len(piece)
            parsed_bytes += len(piece)
            self._handle(piece)
        if self._parsed_offset >= len(self._buffer):
            self._buffer = b""
            self._parsed_offset = 0
        self._set_reading(not self._buffer)

    def await_turn(self) -> None:
        """Schedule parsing to continue after other connections have run."""
        if not self._awaits_turn:
            self._awaits_turn = True
            self._turns.add(self._take_turn)

    def _take_turn(self) -> None:
        self._awaits_turn = False
        self.resume()

    def _set_reading(self, is_wanted: bool) -> None:
        if is_wanted is self._is_reading or self._transport.is_closing():
            return
        self._is_reading = is_wanted
        if is_wanted:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()
