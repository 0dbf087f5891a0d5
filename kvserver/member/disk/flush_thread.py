"""The flush thread, which runs the backend's disk jobs one at a time.

A job (`storage.backend.api.Job`) is, for example, a flush or a step of a defragmentation. Results
return to the event loop in the order of the jobs. If a job fails, the member stops, and later jobs
don't run.

py-lmdb releases the GIL around every call. While the event loop is busy, the thread gets the GIL
back only after Python's switch interval, so a flush of 10 000 records would take seconds. To avoid
this, the thread makes its LMDB calls in small groups ("slices"), and asks the loop to pause during
each slice. Writing a record then takes 0.3 us. The two threads take turns like this:

    flush thread                         event loop
    with loop_pause: -- call_soon_threadsafe -->  ... its other callbacks ...
      (waits for _go)                          _pause: releases _go,
      slice of LMDB calls                        waits for _done (bounded)
    (releases _done)  ------------------------>  continues
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from functools import partial

from kvserver.limits import LOOP_PAUSE_SECONDS_MAX
from kvserver.member.disk.worker_thread import WorkerThread
from kvserver.platform.clock import Clock
from kvserver.storage.backend.api import Job

LOOP_CHECK_SECONDS = 0.5
"""How often the flush thread, while waiting for the event loop, checks that the loop still runs."""


class LoopPause:
    """A context manager with which the flush thread pauses the event loop, to get the GIL.

    A pause lasts at most `seconds_max`. Once the event loop has ended, the thread doesn't wait."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, seconds_max: float = LOOP_PAUSE_SECONDS_MAX
    ) -> None:
        self._loop = loop
        self._seconds_max = seconds_max
        self._go = threading.Lock()
        self._go.acquire()
        self._done = threading.Lock()
        self._done.acquire()
        self._has_loop_ended = False
        self._loop_waits = False
        self.slices_total = 0
        self.slices_overdue_total = 0
        """Number of times that the flush thread's LMDB calls outlasted the event loop's maximum
        pause, e.g. because of a page fault."""

    def __enter__(self) -> None:
        if self._has_loop_ended:
            return
        try:
            self._loop.call_soon_threadsafe(self._pause)
        except RuntimeError:  # the loop is closed
            self._has_loop_ended = True
            return
        while not self._go.acquire(timeout=LOOP_CHECK_SECONDS):
            if not self._loop.is_running():
                self._has_loop_ended = True
                return

    def __exit__(self, *exception: object) -> None:
        if self._loop_waits:
            self._loop_waits = False
            self._done.release()

    def _pause(self) -> None:
        # Reset `_done`. It is still released if the previous slice outlasted its pause.
        self._done.acquire(blocking=False)
        self.slices_total += 1
        self._loop_waits = True
        self._go.release()
        if not self._done.acquire(timeout=self._seconds_max):
            self.slices_overdue_total += 1


class FlushThread:
    """The thread that writes to LMDB. Its methods are called on the event loop."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self.loop_pause = LoopPause(loop)
        self._worker = WorkerThread("flush", loop, clock, on_fatal)

    def start(self) -> None:
        self._worker.start()

    def submit(self, job: Job, done: Callable[[Job], None]) -> None:
        """Run `job` after the jobs submitted earlier, then call `done(job)` on the loop."""
        self._worker.submit(partial(job.run, self.loop_pause), lambda took_seconds: done(job))

    async def close(self) -> None:
        """Let the submitted jobs finish, deliver their callbacks, and end the thread."""
        await asyncio.to_thread(self._worker.stop, None)
        # Wait behind the callbacks that are queued on the loop. Since Python 3.15, the line above
        # doesn't yield if the thread has already ended.
        delivered = asyncio.Event()
        asyncio.get_running_loop().call_soon(delivered.set)
        await delivered.wait()
