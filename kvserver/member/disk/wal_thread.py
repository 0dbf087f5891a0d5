"""The WAL's thread runs jobs that wait for the WAL's disk, in the order they are given.

A job that raises is fatal, because a failed sync must never be retried: the event loop gets the
error once and the thread ends.

While the disk is fast, a short job may run on the event loop instead (`run_inline`): handing it to
the thread and back takes longer than the disk (see `inline_append.py`).
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from queue import SimpleQueue

from kvserver.limits import (
    GIL_YIELD_SECONDS,
    INLINE_APPEND_PAUSE_SECONDS,
    INLINE_APPEND_SECONDS_MAX,
)
from kvserver.platform.clock import Clock

Job = Callable[[], None]


class WalThread:
    """One worker and its queue. `submit` belongs to the loop."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self._loop = loop
        self._clock = clock
        self._on_fatal = on_fatal
        self._queue: SimpleQueue[tuple[Job, Callable[[float], None]] | None] = SimpleQueue()
        self._worker = threading.Thread(target=self._work, name="append", daemon=True)
        self._under_way = 0
        self._locked = threading.Lock()
        self._locked.acquire()
        self._inline_from = 0.0
        """When inline jobs are allowed again after the disk was slow."""

    def start(self) -> None:
        self._worker.start()

    def submit(self, job: Job, done: Callable[[float], None]) -> None:
        """Run `job`, then `done(seconds it took)` on the loop."""
        self._under_way += 1
        self._queue.put((job, done))

    def let_run(self) -> None:
        """Give this thread the GIL if it has work. A loop that never waits for input releases the
        GIL often, but takes it again before the thread has woken up."""
        if self._under_way:
            self._locked.acquire(timeout=GIL_YIELD_SECONDS)

    def run_inline(self, job: Job) -> float | None:
        """Run `job` before this returns: the seconds it took. None, and nothing is done, while
        other jobs are under way or if the disk was slow recently: submit the job then."""
        started = self._clock.monotonic()
        if self._under_way or started < self._inline_from:
            return None
        try:
            job()
        except BaseException as error:
            self._queue.put(None)  # jobs submitted from now on never run
            self._on_fatal(error)
            return None
        now = self._clock.monotonic()
        if now - started > INLINE_APPEND_SECONDS_MAX:
            self._inline_from = now + INLINE_APPEND_PAUSE_SECONDS
        return now - started

    def stop(self) -> None:
        """Finish what is queued, then end. Blocks for at most one job's time."""
        self._queue.put(None)
        if self._worker.is_alive():
            self._worker.join(timeout=5)

    def _work(self) -> None:
        while (item := self._queue.get()) is not None:
            job, done = item
            started = self._clock.monotonic()
            try:
                job()
            except BaseException as error:
                self._post(self._on_fatal, error)
                return
            self._post(self._finished, (done, self._clock.monotonic() - started))

    def _finished(self, finished: tuple[Callable[[float], None], float]) -> None:
        self._under_way -= 1
        done, took_seconds = finished
        done(took_seconds)

    def _post(self, callback: Callable[..., None], argument: object) -> None:
        try:
            self._loop.call_soon_threadsafe(callback, argument)
        except RuntimeError:
            return  # the loop is closed: the member has ended
