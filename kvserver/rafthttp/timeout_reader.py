"""Reads the body of a request with an idle timeout. Owner: the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from kvserver.errors import KeydeckError


class TimeoutReader:
    """Iterates over the chunks of a body, with a timeout for each. Without it, a sender that has
    lost power would only be detected after hours."""

    def __init__(self, chunks: AsyncIterator[bytes], stall_seconds: float) -> None:
        self._chunks = chunks
        self._stall_seconds = stall_seconds

    def __aiter__(self) -> TimeoutReader:
        return self

    async def __anext__(self) -> bytes:
        """Return the next chunk. Raises `KeydeckError` after a timeout or a disconnect."""
        try:
            async with asyncio.timeout(self._stall_seconds):
                return await anext(self._chunks)
        except TimeoutError:
            raise KeydeckError("read timeout") from None
        except ConnectionResetError as error:
            raise KeydeckError(str(error)) from None
