"""Lets a backup's event loop run blocking calls in threads, and wait for conditions."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class _DaemonThreads(Executor):
    """Starts a daemon thread for each call.

    A `ThreadPoolExecutor` could keep the process from exiting: Python waits for its threads, and a
    call to a frozen disk or object store may never return."""

    def submit(self, function: Callable[..., T], /, *arguments: Any, **options: Any) -> Future[T]:
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                future.set_result(function(*arguments, **options))
            except Exception as error:
                future.set_exception(error)

        threading.Thread(target=run, name="backup call", daemon=True).start()
        return future


async def in_thread(function: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> T:
    """Call a blocking function in a new thread. Cancelling the task doesn't stop the thread."""
    call = partial(function, *arguments, **options)
    return await asyncio.get_running_loop().run_in_executor(_DaemonThreads(), call)


async def wait_until(condition: Callable[[], object], seconds: float, poll_seconds: float) -> bool:
    """Wait for up to `seconds`, and return whether the condition is true."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while not condition():
        if loop.time() >= deadline:
            return False
        await asyncio.sleep(min(poll_seconds, deadline - loop.time()))
    return True
