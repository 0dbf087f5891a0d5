"""A request body that a handler reads while it arrives."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable


class BodyStream:
    """An async iterator over parts of the body. `taken(n)` tells the connection that n bytes were
    read."""

    def __init__(self, taken: Callable[[int], None]) -> None:
        self._taken = taken
        self._pieces: deque[bytes] = deque()
        self._ended = False
        self._closed = False
        self._changed = asyncio.Event()
        self.held_bytes = 0

    def feed(self, data: bytes) -> None:
        if data and not self._ended:
            self._pieces.append(data)
            self.held_bytes += len(data)
            self._changed.set()

    def end(self) -> None:
        self._ended = True
        self._changed.set()

    def fail(self) -> None:
        """The peer went away in the middle: the reader gets ConnectionResetError."""
        self._closed = not self._ended
        self.end()

    def __aiter__(self) -> BodyStream:
        return self

    async def __anext__(self) -> bytes:
        while not self._pieces:
            if self._closed:
                raise ConnectionResetError("the request body was cut off")
            if self._ended:
                raise StopAsyncIteration
            self._changed.clear()
            await self._changed.wait()
        piece = self._pieces.popleft()
        self.held_bytes -= len(piece)
        self._taken(len(piece))
        return piece
