"""Ends the reading of a request's body if no more data comes. Owner: the loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from kvserver.errors import KeydeckError


class TimeoutReader:
    """The parts of the body as they arrive. If the sender has lost power, the operating system
    would report it only after hours."""

    def __init__(self, chunks: AsyncIterator[bytes], stall_seconds: float) -> None:
        self._chunks = chunks
        self._stall_seconds = stall_seconds

    def __aiter__(self) -> TimeoutReader:
        return self

    async def __anext__(self) -> bytes:
        """Raises `KeydeckError` if no data has come for this time, or the sender has
        disconnected."""
        try:
            async with asyncio.timeout(self._stall_seconds):
                return await anext(self._chunks)
        except TimeoutError:
            raise KeydeckError("read timeout") from None
        except ConnectionResetError as error:
            raise KeydeckError(str(error)) from None
