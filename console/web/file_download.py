"""Streams files of any size to a browser in bounded memory.

A failed download closes the connection before `Content-Length` is reached, so the browser reports
the failure. `serving/server.py` provides flow control for slow readers.
"""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from typing import TypeVar

from asgiref.sync import sync_to_async
from django.http import StreamingHttpResponse
from django.http.response import HttpResponseBase

Response = TypeVar("Response", bound=HttpResponseBase)
BLOCK_BYTES = 256 * 1024

DISCONNECTED = "the browser disconnected"


class FileDownload(StreamingHttpResponse):
    """A response that streams a file. `at_end` is called once, with "" on success or the reason for
    the failure."""

    def __init__(
        self, chunks: Iterator[bytes], size_bytes: int, name: str, at_end: Callable[[str], None]
    ) -> None:
        self._ending = _Once(at_end)
        super().__init__(_blocks(chunks, self._ending), content_type="application/octet-stream")
        self["Content-Length"] = str(size_bytes)
        as_download(self, name)

    def close(self) -> None:
        """Report an unfinished download. Django calls this at the end of every response."""
        self._ending(DISCONNECTED)
        super().close()


class _Once:
    """A thread-safe wrapper that calls a function only the first time it is called."""

    def __init__(self, call: Callable[[str], None]) -> None:
        self._call = call
        self._lock = threading.Lock()
        self._was_called = False

    def __call__(self, reason: str) -> None:
        with self._lock:
            if self._was_called:
                return
            self._was_called = True
        self._call(reason)


async def _blocks(chunks: Iterator[bytes], on_end: _Once) -> AsyncIterator[bytes]:
    try:
        while block := await asyncio.to_thread(_next_block, chunks):
            yield block
    except Exception as error:
        await sync_to_async(on_end)(str(error) or type(error).__name__)
        raise
    await sync_to_async(on_end)("")


def _next_block(chunks: Iterator[bytes]) -> bytes:
    block = bytearray()
    while len(block) < BLOCK_BYTES:
        chunk = next(chunks, None)
        if chunk is None:
            break
        block += chunk
    return bytes(block)


def file_name(key: bytes) -> str:
    """A safe file name made of the last part of the key."""
    last = key.rstrip(b"/").rsplit(b"/", 1)[-1]
    text = re.sub(rb"[^A-Za-z0-9._-]", b"_", last).decode()
    return text.strip("._")[:80] or "value"


def as_download(response: Response, name: str) -> Response:
    """Make the browser save the response, and never display or run it."""
    response["Content-Disposition"] = f'attachment; filename="{name}"'
    response["Content-Security-Policy"] = "default-src 'none'; sandbox"
    return response
