"""Password hashing in threads: bcrypt releases the GIL, so it doesn't delay the event loop.

The queue is bounded; beyond that a login fails with an error that allows a retry (spec/auth.md §1).
Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from kvserver import errors
from kvserver.limits import HASH_THREADS, HASHES_PENDING_MAX

T = TypeVar("T")


class PasswordHasher:
    """A thread pool for hashing and verifying passwords outside the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._executor = ThreadPoolExecutor(HASH_THREADS, thread_name_prefix="hash")
        self._pending = 0

    async def run(self, work: Callable[..., T], *arguments: object) -> T:
        """Run `work(*arguments)` in a thread and return its result."""
        if self._pending >= HASHES_PENDING_MAX:
            raise errors.RequestTooManyRequests
        self._pending += 1
        try:
            return await self._loop.run_in_executor(self._executor, work, *arguments)
        finally:
            self._pending -= 1

    def stop(self) -> None:
        self._executor.shutdown(wait=False, cancel_futures=True)
