"""Hashes and verifies passwords in threads, so that bcrypt doesn't block the event loop.

If all threads are busy, logins wait in `LoginQueue`. It serves the client addresses round-robin,
and likewise the connections of each address. So a client that sends many logins can't starve other
clients. The queue has no length limit; only the connections' memory limits bound it (spec/auth.md
§1).

Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from kvserver.limits import HASH_THREADS

T = TypeVar("T")


class PasswordHasher:
    """A thread pool for hashing and verifying passwords outside the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._executor = ThreadPoolExecutor(HASH_THREADS, thread_name_prefix="hash")

    async def run(self, work: Callable[..., T], *arguments: object) -> T:
        """Run `work(*arguments)` in a thread and return its result."""
        return await self._loop.run_in_executor(self._executor, work, *arguments)

    def stop(self) -> None:
        self._executor.shutdown(wait=False, cancel_futures=True)


class LoginQueue:
    """Limits concurrent password checks to the number of threads, and lets clients take turns."""

    def __init__(self) -> None:
        self._free_threads = HASH_THREADS
        self._waiting: OrderedDict[str, Any] = OrderedDict()
        """The waiting logins, as nested ordered dicts: {host: {connection: {future: None}}}."""

    @asynccontextmanager
    async def turn(self, host: str, connection: int) -> AsyncIterator[None]:
        """Wait until a login may check its password, and reserve a thread for the `with` block.
        `host` is the client's address, and `connection` is a number that identifies its
        connection."""
        turn = asyncio.get_running_loop().create_future()
        connections = self._waiting.setdefault(host, OrderedDict())
        turns = connections.setdefault(connection, OrderedDict())
        turns[turn] = None
        self._grant()
        try:
            await turn
            yield
        finally:
            if turn.done() and not turn.cancelled():
                self._free_threads += 1
                self._grant()
            else:
                self._remove(host, connection, turn)

    def _grant(self) -> None:
        """Give each free thread to the next waiting login, in round-robin order."""
        while self._free_threads and self._waiting:
            host, connections = next(iter(self._waiting.items()))
            connection, turns = next(iter(connections.items()))
            turn = next(iter(turns))
            self._waiting.move_to_end(host)
            connections.move_to_end(connection)
            self._remove(host, connection, turn)
            if not turn.cancelled():
                self._free_threads -= 1
                turn.set_result(None)

    def _remove(self, host: str, connection: int, turn: asyncio.Future[None]) -> None:
        connections = self._waiting.get(host, {})
        turns = connections.get(connection, {})
        turns.pop(turn, None)
        if not turns:
            connections.pop(connection, None)
        if not connections:
            self._waiting.pop(host, None)
