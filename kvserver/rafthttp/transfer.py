"""Limits and helpers of both the sender and the receiver of databases (spec/peer.md §4.2)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor
from typing import NamedTuple

from kvserver.errors import KeydeckError
from kvserver.limits import (
    PEER_SNAPSHOTS_MAX,
    SNAPSHOT_LOG_HOLD_SECONDS,
    SNAPSHOT_RESPONSE_SECONDS,
    SNAPSHOT_STALL_SECONDS,
)


class TransferLimits(NamedTuple):
    """Limits for transferring a database to another member. Only tests change them."""

    transfers_max: int = PEER_SNAPSHOTS_MAX
    stall_seconds: float = SNAPSHOT_STALL_SECONDS
    """Time without progress after which a database transfer is aborted."""
    response_seconds: float = SNAPSHOT_RESPONSE_SECONDS
    log_hold_seconds: float = SNAPSHOT_LOG_HOLD_SECONDS


def submit_cleanup(thread: Executor, work: Callable[[], object]) -> None:
    """Run `work`, which closes or removes a file, in `thread` without waiting for it. If the thread
    has stopped, run it immediately."""
    try:
        thread.submit(work)
    except RuntimeError:
        work()


class TimeoutReader:
    """Iterates over the chunks of an HTTP body, with a timeout for each chunk. The timeout detects
    a sender that has vanished without closing its connection."""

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
