"""The flush thread runs the backend's jobs, one after the other (design D1, D8).

Jobs are immutable values or own what they contain (`storage.backend.api.Job`); results come back to
the event loop in the order of the jobs. An error of a job is fatal for the member: the loop gets
the error once, and later jobs are not run.

py-lmdb releases the GIL around every call, and next to a busy event loop a thread gets it back only
after the switch interval: a flush of 10 000 records would take seconds. So the thread asks the loop
to pause for each slice of LMDB calls. Without contention a record takes 0.3 us, and the loop
decides when.

    flush thread                         event loop
    with loop_pause: -- call_soon_threadsafe -->  ... its other callbacks ...
      (waits for _go)                          _hand_over: releases _go,
      slice of LMDB calls                        waits for _done (bounded)
    (releases _done)  ------------------------>  continues
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from queue import SimpleQueue
from types import TracebackType
from typing import Any

from kvserver.limits import LOOP_PAUSE_SECONDS_MAX
from kvserver.storage.backend.api import Job

Done = Callable[[Job], None]
LOOP_CHECK_SECONDS = 0.5
"""How often a waiting thread checks that its loop still runs."""


class LoopPause:
    """A context manager for the flush thread; the event loop owns everything else.

    The loop pauses only between `_go` and `_done`, and never longer than `seconds_max`. After
    `disable`, or when the loop has ended, neither side waits for the other.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, seconds_max: float = LOOP_PAUSE_SECONDS_MAX
    ) -> None:
        self._loop = loop
        self._seconds_max = seconds_max
        self._go = threading.Lock()
        self._go.acquire()
        self._done = threading.Lock()
        self._done.acquire()
        self._is_free = False
        self._is_asked = False
        self._loop_waits = False
        self.slices_total = 0
        self.slices_overdue_total = 0
        """Slices that took longer than the loop waits: a page not in memory, or no free core."""

    def __enter__(self) -> None:
        if self._is_free:
            return
        self._is_asked = True
        try:
            self._loop.call_soon_threadsafe(self._hand_over)
        except RuntimeError:  # the loop is closed
            self._is_free = True
            return
        while not self._go.acquire(timeout=LOOP_CHECK_SECONDS):
            if not self._loop.is_running():  # it ended without `disable`
                self._is_free = True
                return

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._loop_waits:
            self._loop_waits = False
            self._done.release()

    def disable(self) -> None:
        """From now on slices run without a pause, because the loop is about to end. Called on the
        loop."""
        self._is_free = True
        self._answer()

    def _hand_over(self) -> None:
        if not self._is_asked:  # disabled meanwhile
            return
        self._done.acquire(blocking=False)  # left over from an overdue slice
        self.slices_total += 1
        self._loop_waits = True
        self._answer()
        if not self._done.acquire(timeout=self._seconds_max):
            self.slices_overdue_total += 1

    def _answer(self) -> None:
        if self._is_asked:
            self._is_asked = False
            self._go.release()


class FlushThread:
    """Owned by the loop: `start`, `submit` and `close` are called there; `on_fatal` and the `done`
    callbacks run there."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, on_fatal: Callable[[BaseException], None]
    ) -> None:
        self.loop_pause = LoopPause(loop)
        self._loop = loop
        self._on_fatal = on_fatal
        self._jobs: SimpleQueue[tuple[Job, Done] | None] = SimpleQueue()
        self._ended: asyncio.Future[None] = loop.create_future()
        self._thread = threading.Thread(target=self._work, name="flush", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def submit(self, job: Job, done: Done) -> None:
        """Run `job` after those before it, then `done(job)` on the loop."""
        self._jobs.put((job, done))

    async def close(self) -> None:
        """Let the submitted jobs finish, deliver their callbacks, end the thread."""
        self._jobs.put(None)
        if self._thread.ident is not None:
            await asyncio.shield(self._ended)
            self._thread.join()

    def abandon(self) -> None:
        """The loop ends now: jobs continue without pauses, and nothing waits for them."""
        self.loop_pause.disable()
        self._jobs.put(None)

    def join(self, timeout_seconds: float) -> bool:
        """Wait until the thread has ended, when there is no event loop any more. Returns whether it
        has."""
        self._thread.join(timeout_seconds)
        return not self._thread.is_alive()

    def _work(self) -> None:
        while (item := self._jobs.get()) is not None:
            job, done = item
            try:
                job.run(self.loop_pause)
            except BaseException as error:
                self._post(self._on_fatal, error)
                break
            self._post(done, job)
            del item, job, done  # free the job's data before the next one
        self._post(self._end)

    def _post(self, callback: Callable[..., Any], *arguments: Any) -> None:
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:
            self.loop_pause.disable()  # the loop is closed

    def _end(self) -> None:
        if not self._ended.done():
            self._ended.set_result(None)
