"""Lets a runner's event loop wait for blocking calls, and for what other threads do."""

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
    """Starts a thread for each call. A process waits for a pool's threads before it exits, and a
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
    """Call a blocking function. If the task is cancelled, the call continues without it."""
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
