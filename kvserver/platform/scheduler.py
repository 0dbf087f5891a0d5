"""Runs long work, such as a compaction or a large Range, without blocking the event loop.

- The work is split into "steps": callbacks of at most 2 ms.
- The steps wait in a `WorkQueue`. There is one queue for each kind of work.
- In each iteration of the event loop, every queue gets one "turn": its steps run in order until the
  queue's time budget (a "slice" of 4 ms) is used up.

So a queue with many steps can't starve the other queues. Sockets and timers are served between
iterations.

Callback code uses a `Job`; a coroutine awaits `WorkQueue.next_turn`. Used only on the event
loop."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final

SLICE_SECONDS_MAX: Final = 0.004
"""The longest time for which one kind of work may occupy the event loop."""
STEP_SECONDS: Final = SLICE_SECONDS_MAX / 2
"""The estimated run time of a resumed coroutine. It is deducted from the work queue's time budget,
because the real time can't be measured."""


def do_nothing() -> None:
    """Do nothing. This is the default of optional callbacks."""


def cancelled_future(loop: asyncio.AbstractEventLoop) -> asyncio.Future[Any]:
    """Return a future that is already cancelled.

    An object stores it in place of a future that has failed. Keeping the failed future would form a
    reference cycle, because the traceback of its exception refers to the object."""
    future: asyncio.Future[Any] = loop.create_future()
    future.cancel()
    return future


class Scheduler:
    """The work queues that share one event loop's time among long-running jobs."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Callable[[], float],
        yield_gil: Callable[[], None] = do_nothing,
    ) -> None:
        # `yield_gil` is called before each turn. Without it, a busy event loop would keep the GIL,
        # and the WAL thread couldn't run.
        self.loop = loop
        self.clock = clock
        self.yield_gil = yield_gil
        self.is_stopped = False
        self.applying = WorkQueue(self, SLICE_SECONDS_MAX)
        """The work queue that applies a backlog of committed Raft entries."""
        self.maintenance = WorkQueue(self, SLICE_SECONDS_MAX)
        """The work queue for background jobs that must keep up with writes, such as compaction and
        sending past events to watchers."""
        self.requests = WorkQueue(self, SLICE_SECONDS_MAX)
        """The work queue for long-running client requests."""
        self.gateway = WorkQueue(self, SLICE_SECONDS_MAX)
        """The work queue for the JSON gateway's conversions. It is separate from `requests`,
        because clients can fill it without being authenticated."""

    def slice_end(self, now: float) -> float:
        """Return the time at which work that starts at `now` must yield to the event loop."""
        return now + SLICE_SECONDS_MAX

    def stop(self) -> None:
        """Stop all background jobs. Connections and coroutines that wait in a work queue can still
        finish."""
        self.is_stopped = True


class WorkQueue:
    """A queue of short callbacks (steps) that share a time budget per event loop iteration.

    Invariant: `_take_turn` is scheduled while a step waits or a time budget has started
    (`_budget_ends_at` is set).
    """

    def __init__(
        self,
        scheduler: Scheduler,
        budget_seconds: float,
        before_turn: Callable[[], None] = do_nothing,
    ) -> None:
        # `before_turn` does work that has priority over the queue's.
        self.scheduler = scheduler
        self.clock = scheduler.clock
        self.is_over = False
        """Whether this loop iteration's time budget was used up at the last `check_clock`."""
        self._budget_seconds = budget_seconds
        self._before_turn = before_turn
        self._budget_ends_at: float | None = None
        self._is_scheduled = False
        self._waiting: deque[Callable[[], None]] = deque()
        self._deferred: list[Callable[[], None]] = []

    def add(self, step: Callable[[], None]) -> None:
        """Queue the callback `step`. It runs once, after the callbacks that are already queued."""
        self._waiting.append(step)
        self._schedule()

    def defer(self, step: Callable[[], None]) -> None:
        """Queue the callback `step`, to run in a later iteration of the event loop."""
        self._deferred.append(step)
        self._schedule()

    async def next_turn(self) -> None:
        """Yield to the event loop until this queue has time for the calling coroutine."""
        turn: asyncio.Future[None] = self.scheduler.loop.create_future()
        self.defer(lambda: self.resume(turn, STEP_SECONDS))
        await turn

    def resume(self, turn: asyncio.Future[None], seconds: float) -> None:
        """Wake the coroutine that awaits the future `turn`. Deduct its estimated run time,
        `seconds`, from the queue's time budget."""
        if not turn.done():  # its task may have been cancelled
            self.charge(seconds)
            turn.set_result(None)

    def check_clock(self) -> bool:
        """Read the clock, update `is_over`, and return whether the queue's time budget is used up.

        Code that works without queueing a step may call this too. Outside a turn, the first call
        starts the time budget."""
        now = self.clock()
        if self._budget_ends_at is None:
            self._budget_ends_at = now + self._budget_seconds
            self._schedule()
        elif now >= self._budget_ends_at:
            self.is_over = True
        return self.is_over

    def charge(self, seconds: float) -> None:
        """Deduct `seconds` from the budget, for work that a task will do later."""
        if self._budget_ends_at is None:
            self.check_clock()
        if self._budget_ends_at is not None:
            self._budget_ends_at -= seconds

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self.scheduler.loop.call_soon(self._take_turn)

    def _take_turn(self) -> None:
        self._is_scheduled = False
        self.is_over = False
        waiting = self._waiting
        if self._deferred:
            waiting.extend(self._deferred)
            self._deferred.clear()
        if waiting:
            self.scheduler.yield_gil()
            self._before_turn()
            self._budget_ends_at = self.clock() + self._budget_seconds
            while waiting and not self.is_over:
                step = waiting.popleft()
                step()
                self.check_clock()
            if waiting:
                self._schedule()
        self.is_over = False
        self._budget_ends_at = None


class Job:
    """Background work: calls `step` repeatedly until it returns False (no work is left).

    At most one step runs per event loop iteration, so that client requests are not delayed."""

    def __init__(self, queue: WorkQueue, step: Callable[[], bool]) -> None:
        self._queue = queue
        self._step = step
        self._is_scheduled = False
        self.pause_seconds = 0.0
        """How long to wait after the next step, if work is left. Each step resets it."""

    def wake(self, delay_seconds: float = 0.0) -> None:
        """Schedule the job to run after `delay_seconds`, unless it is already scheduled."""
        if self._is_scheduled:
            return
        self._is_scheduled = True
        queue = self._queue
        if delay_seconds > 0:
            queue.scheduler.loop.call_later(delay_seconds, queue.defer, self._run)
        else:
            queue.defer(self._run)

    def _run(self) -> None:
        self._is_scheduled = False
        pause_seconds, self.pause_seconds = self.pause_seconds, 0.0
        if not self._queue.scheduler.is_stopped and self._step():
            self.wake(pause_seconds)
