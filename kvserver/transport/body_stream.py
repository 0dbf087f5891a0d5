"""Lets a handler read an HTTP request body while the body is still arriving."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

PIECE_OVERHEAD_BYTES = 112
"""The memory that a short byte string in a queue takes in addition to its content. It is 64 bytes,
and 48 more for the object that marks a gRPC message as compressed."""


class BodyStream:
    """An async iterator over the chunks of an HTTP request body. It calls `on_read` with the number
    of bytes that the handler has read."""

    def __init__(self, on_read: Callable[[int], None]) -> None:
        self._on_read = on_read
        self._pieces: deque[bytes] = deque()
        self._ended = False
        self._is_truncated = False
        self._changed = asyncio.Event()
        self.held_bytes = 0

    @property
    def memory_bytes(self) -> int:
        return self.held_bytes + len(self._pieces) * PIECE_OVERHEAD_BYTES

    def feed(self, data: bytes) -> None:
        if data and not self._ended:
            self._pieces.append(data)
            self.held_bytes += len(data)
            self._changed.set()

    def end(self) -> None:
        self._ended = True
        self._changed.set()

    def fail(self) -> None:
        """Record that the client has disconnected. If the body is incomplete, the iterator raises
        `ConnectionResetError` after the chunks that have arrived."""
        self._is_truncated = not self._ended
        self._on_read = lambda size: None  # break the reference cycle with the connection
        self.end()

    def __aiter__(self) -> BodyStream:
        return self

    async def __anext__(self) -> bytes:
        while not self._pieces:
            if self._is_truncated:
                raise ConnectionResetError(
                    "the sender disconnected before the request body was complete"
                )
            if self._ended:
                raise StopAsyncIteration
            self._changed.clear()
            await self._changed.wait()
        piece = self._pieces.popleft()
        self.held_bytes -= len(piece)
        self._on_read(len(piece))
        return piece
