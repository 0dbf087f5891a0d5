"""Reads that are too long for one iteration of the loop: large ranges and hashes (design D6).

Each job is a stepper: `step()` does at most one slice and returns whether the job is done. The
event loop runs other callbacks between slices; MVCC keeps the result consistent. Owner: the event
loop.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from kvserver import errors
from kvserver.limits import SLICE_SECONDS_MAX
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.proposals import Waiter
from kvserver.member.runtime import Runtime
from kvserver.observability.histogram import Histogram, exponential
from kvserver.storage.backend.api import Upcoming

RUNS_MAX: Final = 8


class Stepper(Protocol):
    """A job in slices."""

    def step(self) -> bool: ...

    def upcoming(self) -> Upcoming | None:
        """Records that the next step reads, as far as they may have to come from the disk."""


class Caller(Waiter, Protocol):
    """A waiter whose client may have cancelled."""

    @property
    def cancelled(self) -> bool: ...

    def fail_with(self, error: BaseException) -> None:
        """End the call as if its handler had raised `error`."""


class BackgroundStats:
    """Durations of background work, for the metrics."""

    def __init__(self) -> None:
        self.hash_seconds = Histogram(exponential(0.01, 2, 15))
        self.hash_rev_seconds = Histogram(exponential(0.01, 2, 15))
        self.backup_seconds = Histogram(exponential(0.01, 2, 17))


class Background:
    """Runs steppers between other callbacks of the loop."""

    def __init__(self, runtime: Runtime, storage: MemberStorage) -> None:
        self._loop = runtime.loop
        self._clock = runtime.clock
        self.read_ahead = storage.read_ahead
        self._storage = storage
        self._runs: deque[_SlicedRun] = deque()
        """Jobs that don't wait for pages from the disk."""
        self._under_way = 0
        self._waiting: deque[Callable[[], None]] = deque()
        self._is_scheduled = False
        self._is_stopped = False
        self.stats = BackgroundStats()
        self.history = 0
        """Incremented when the store is replaced: work on an older one is invalid."""

    def stop(self) -> None:
        self._is_stopped = True

    def history_replaced(self) -> None:
        """A snapshot has replaced the store: reads of the old one end."""
        self.history += 1

    def run(
        self,
        job: Stepper,
        call: Caller,
        reply: Callable[[], bytes | None],
        abandon: Callable[[], None] = lambda: None,
        *,
        is_long: bool = True,
        is_write: bool = False,
    ) -> None:
        """Step `job` until it is done, then answer `call` with `reply()`, unless that has done so
        itself and returns None. If the client cancels, `abandon` releases what the job has pinned.
        Only long jobs count for `is_full`. `is_write`: the call has changed something already, so
        its client must not get an error that invites a retry."""
        self._under_way += is_long
        self._add(_SlicedRun(self, job, call, reply, abandon, is_long, is_write))

    @property
    def is_full(self) -> bool:
        """Whether a further long read should wait for `when_free`: each holds references to all its
        records, and the garbage collector follows them."""
        return self._under_way >= RUNS_MAX

    def when_free(self, begin: Callable[[], None]) -> None:
        self._waiting.append(begin)

    def _add(self, run: _SlicedRun) -> None:
        self._runs.append(run)
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._step_some)

    def _step_some(self) -> None:
        """Step the jobs in turn for the time of one slice, however many there are."""
        runs = self._runs
        end = self._clock.monotonic() + SLICE_SECONDS_MAX
        while self._clock.monotonic() < end:
            if self._waiting and not self.is_full:
                self._waiting.popleft()()
            elif runs:
                self._step_one(runs.popleft())
            else:
                break
        self._is_scheduled = False
        if runs or (self._waiting and not self.is_full):
            self._storage.let_append_run()
            self._schedule()

    def _step_one(self, run: _SlicedRun) -> None:
        try:
            if self._reads_first(run):
                return
            is_done = run.step()
        except Exception as error:  # jobs only read, so the member can continue
            run.fail_with(error)
            is_done = True
        if is_done:
            self._under_way -= run.is_long
        else:
            self._runs.append(run)

    def _reads_first(self, run: _SlicedRun) -> bool:
        """Whether the job has to wait for pages from the disk. It continues afterwards."""
        if run.is_prepared or not self.read_ahead.is_active:
            return False
        upcoming = run.upcoming()
        return upcoming is not None and self.read_ahead.begin(upcoming, lambda: self._go_on(run))

    def _go_on(self, run: _SlicedRun) -> None:
        run.is_prepared = True
        self._add(run)

    def now(self) -> float:
        return self._clock.monotonic()

    @property
    def is_stopped(self) -> bool:
        return self._is_stopped


class _SlicedRun:
    """One job and the call that waits for it. Must not be part of a reference cycle: compaction
    waits until finished cursors are freed (storage/mvcc/compaction.py)."""

    __slots__ = (
        "_abandon",
        "_background",
        "_call",
        "_history",
        "_is_write",
        "_job",
        "_reply",
        "is_long",
        "is_prepared",
    )

    def __init__(
        self,
        background: Background,
        job: Stepper,
        call: Caller,
        reply: Callable[[], bytes | None],
        abandon: Callable[[], None],
        is_long: bool,
        is_write: bool,
    ) -> None:
        self._is_write = is_write
        self.is_long = is_long
        self._background = background
        self._history = background.history
        self._job = job
        self._call = call
        self._reply = reply
        self._abandon = abandon
        self.is_prepared = False
        """Whether what the next step reads has been read ahead."""

    def upcoming(self) -> Upcoming | None:
        return None if self._call.cancelled else self._job.upcoming()

    def fail_with(self, error: Exception) -> None:
        self._abandon()
        self._call.fail_with(error)

    def step(self) -> bool:
        """Whether this was the last slice."""
        self.is_prepared = False
        call = self._call
        if call.cancelled or self._background.is_stopped:
            self._abandon()
            return True
        if self._history != self._background.history:
            self._abandon()
            failure = errors.Timeout if self._is_write else errors.LeaderChanged
            call.fail(failure.code, failure.message)
            return True
        try:
            if not self._job.step():
                return False
            body = self._reply()
        except errors.RequestError as error:
            call.fail(error.code, error.message)
        else:
            if body is not None:
                call.reply(body)
        return True
