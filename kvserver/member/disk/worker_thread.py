"""A thread that runs jobs which wait for a disk, in the order they are given.

An error in a job is fatal: the event loop gets the error once, and the thread ends. A failed sync
must never be retried. The kernel may have dropped the unwritten pages, so a second sync could
succeed although the data is lost.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from queue import SimpleQueue

from kvserver.limits import GIL_YIELD_SECONDS
from kvserver.platform.clock import Clock

Job = Callable[[], object]


class WorkerThread:
    """A thread that runs queued disk jobs in order. Its methods are called on the event loop."""

    def __init__(
        self,
        name: str,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self._loop = loop
        self._clock = clock
        self._on_fatal = on_fatal
        self._queue: SimpleQueue[tuple[Job, Callable[[float], None]] | None] = SimpleQueue()
        self._worker = threading.Thread(target=self._work, name=name, daemon=True)
        self._unfinished_jobs = 0
        self._locked = threading.Lock()
        """A lock that is never released. `yield_gil` waits for it in order to sleep briefly."""
        self._locked.acquire()

    def start(self) -> None:
        self._worker.start()

    def submit(self, job: Job, done: Callable[[float], None]) -> None:
        """Run `job` in the thread. Then call `done` on the event loop, with the job's duration in
        seconds."""
        self._unfinished_jobs += 1
        self._queue.put((job, done))

    def yield_gil(self) -> None:
        """Pause briefly so that the worker thread gets the GIL, if it has work. A busy event loop
        otherwise retakes the GIL before the worker has woken up."""
        if self._unfinished_jobs:
            self._locked.acquire(timeout=GIL_YIELD_SECONDS)

    def stop(self, timeout_seconds: float | None = 5.0) -> None:
        """Block until the queued jobs are finished and the thread has ended."""
        self._queue.put(None)
        if self._worker.is_alive():
            self._worker.join(timeout_seconds)

    def _work(self) -> None:
        while (item := self._queue.get()) is not None:
            job, done = item
            started = self._clock.monotonic()
            try:
                job()
            except BaseException as error:
                self._call_on_loop(self._on_fatal, error)
                return
            self._call_on_loop(self._finished, (done, self._clock.monotonic() - started))
            del item, job, done  # free the job's data before the next one

    def _finished(self, finished: tuple[Callable[[float], None], float]) -> None:
        self._unfinished_jobs -= 1
        done, took_seconds = finished
        done(took_seconds)

    def _call_on_loop(self, callback: Callable[..., None], argument: object) -> None:
        try:
            self._loop.call_soon_threadsafe(callback, argument)
        except RuntimeError:
            return  # the loop is closed: the member has ended
