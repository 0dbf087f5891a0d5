"""Runs a backup's blocking calls in threads, and lets its event loop wait for conditions."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from functools import partial
from itertools import accumulate
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")
Item = TypeVar("Item")

PARALLEL_DOWNLOADS_MAX = 32
PARALLEL_DOWNLOAD_BYTES_MAX = 16 * 1024 * 1024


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


def read_ahead(
    download: Callable[[Item], T],
    items: Sequence[Item],
    size_bytes: Callable[[Item], int] = lambda _: 0,
) -> Iterator[T]:
    """Yield the download of each item, in order. Several run in parallel, because most objects are
    small and an object store has a high latency. There are few at first, in case the caller stops
    early."""
    position = 0
    with ThreadPoolExecutor(PARALLEL_DOWNLOADS_MAX) as pool:
        while position < len(items):
            group = items[position : position + min(position + 2, PARALLEL_DOWNLOADS_MAX)]
            totals = accumulate(map(size_bytes, group))
            count = max(1, sum(total <= PARALLEL_DOWNLOAD_BYTES_MAX for total in totals))
            yield from pool.map(download, group[:count])
            position += count


async def wait_until(condition: Callable[[], object], seconds: float, poll_seconds: float) -> bool:
    """Wait for up to `seconds`, and return whether the condition is true."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while not condition():
        if loop.time() >= deadline:
            return False
        await asyncio.sleep(min(poll_seconds, deadline - loop.time()))
    return True
