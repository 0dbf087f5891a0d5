"""Lets one coroutine serve both the blocking and the asyncio client.

The client's logic is written once, as coroutines that wait only for an `Inbox`. Awaited on an event
loop, they suspend there. Started by `run`, they block the thread instead, and need no event loop.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Generic, TypeVar

from kvserver.platform.clock import SystemClock

T = TypeVar("T")

monotonic = SystemClock().monotonic

SECONDS_MAX = 1e8
"""The longest timeout, about three years. gRPC and `threading` overflow with much longer ones."""

is_blocking = ContextVar("is_blocking", default=False)
"""Whether the current coroutine was started by `run`."""


class Inbox(Generic[T]):
    """A queue that any thread may fill, and for which threads and asyncio tasks can wait."""

    def __init__(self) -> None:
        self.items: deque[T] = deque()
        self._waiters: set[Callable[[], object]] = set()

    def put(self, item: T) -> None:
        self.items.append(item)
        for wake in self._waiters.copy():
            with suppress(RuntimeError):  # the waiter's event loop is closed
                wake()

    async def wait(self, seconds: float | None = None) -> bool:
        """Wait until there is an item, for at most `seconds`. Return whether there is one."""
        if is_blocking.get():
            event = threading.Event()
            with self._waking(event.set):
                return bool(self.items) or event.wait(seconds and min(seconds, SECONDS_MAX))
        loop, filled = asyncio.get_running_loop(), asyncio.Event()
        with self._waking(lambda: loop.call_soon_threadsafe(filled.set)), suppress(TimeoutError):
            if not self.items:
                async with asyncio.timeout(seconds):
                    await filled.wait()
        return bool(self.items)

    async def take(self, seconds: float | None = None) -> T | None:
        """Remove and return the oldest item; None if there is none within `seconds`."""
        deadline = None if seconds is None else monotonic() + seconds
        while not self.items:
            left = None if deadline is None else deadline - monotonic()
            if left is not None and left <= 0:
                return None
            await self.wait(left)
        return self.items.popleft()

    @contextmanager
    def _waking(self, wake: Callable[[], object]) -> Iterator[None]:
        self._waiters.add(wake)
        try:
            yield
        finally:
            self._waiters.discard(wake)


async def sleep(seconds: float) -> None:
    await Inbox[None]().wait(seconds)


async def result_of(future: Any) -> Any:
    """Wait for a future of gRPC or of a thread. It is cancelled if the waiting is."""
    ended = Inbox[Any]()
    future.add_done_callback(ended.put)
    try:
        await ended.take()
    finally:
        future.cancel()
    return future.result()


def in_thread(function: Callable[[], T]) -> Future[T]:
    """Call `function` in a new thread, which doesn't delay the end of the program."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def call() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=call, name="kvserver.client", daemon=True).start()
    return future


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run one of the client's coroutines to its end in this thread."""
    token = is_blocking.set(True)
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    finally:
        is_blocking.reset(token)
    raise AssertionError("a coroutine of the client waited for something other than an Inbox")


def run_generator(items: AsyncGenerator[T, None]) -> Generator[T, None, None]:
    """The blocking form of one of the client's asynchronous generators."""
    try:
        while True:
            yield run(items.asend(None))
    except StopAsyncIteration:
        return
    finally:
        run(items.aclose())


@contextmanager
def run_context(manager: AbstractAsyncContextManager[T]) -> Iterator[T]:
    """The blocking form of one of the client's context managers, which suppress no exception."""
    value = run(manager.__aenter__())
    try:
        yield value
    except BaseException as error:
        run(manager.__aexit__(type(error), error, error.__traceback__))
        raise
    run(manager.__aexit__(None, None, None))
