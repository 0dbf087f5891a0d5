"""Lets one coroutine serve both the blocking and the asyncio client.

The client's logic is written once, as coroutines that wait only for an `Inbox` or a gRPC call.
Such a coroutine can be run in three ways:

- An asyncio task awaits it. While the coroutine waits, the event loop runs other tasks.
- `run` executes it without an event loop. While the coroutine waits, the thread is blocked.
- A `Background` executes it as a *job*. Many jobs, such as lease renewals, share one thread.

Don't use an asynchronous generator with `run`. If the thread has a running event loop, that loop
would register the generator, and close it later.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sys
import threading
import types
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import Any, Generic, TypeVar

from kvserver.platform.clock import SystemClock

T = TypeVar("T")
Job = Callable[[], Coroutine[Any, Any, None]]

log = logging.getLogger("kvserver.client")

monotonic: Callable[[], float] = partial(SystemClock.monotonic)
"""The clock. It is wrapped so that freezegun doesn't find and stop it."""

SECONDS_MAX = 1e8
"""The longest timeout, about three years. gRPC and `threading` overflow with much longer ones."""

THREAD_NAME = "kvserver.client"

is_blocking = ContextVar("is_blocking", default=False)
"""Whether the current coroutine was started by `run`."""
wake_job = ContextVar[Callable[[], object] | None]("wake_job", default=None)
"""The function that continues the current coroutine, if it is a job of a `Background`."""

IDLE_SECONDS = 2.0
"""How long a `Background` keeps its thread after the last job."""
TIMER_SECONDS = 0.02
"""The precision of the timeouts of jobs."""


def deadline_in(seconds: float | None) -> float:
    """Return the `monotonic` time after `seconds`; infinity for None."""
    return math.inf if seconds is None else monotonic() + seconds


class Inbox(Generic[T]):
    """A queue that any thread may fill, and for which threads and asyncio tasks can wait."""

    def __init__(self) -> None:
        self.items: deque[T] = deque()
        self._waiters: set[Callable[[], object]] = set()

    def put(self, item: T) -> None:
        self.items.append(item)
        for wake in self._waiters.copy():
            with suppress(RuntimeError):  # the waiter is already awake, or its loop is closed
                wake()

    async def wait(self, deadline: float = math.inf) -> bool:
        """Wait until there is an item, at most until `deadline`. Return whether there is one."""
        while not self.items and (left := deadline - monotonic()) > 0:
            if is_blocking.get():
                self._block(min(left, SECONDS_MAX))
            elif wake := wake_job.get():
                with self._waking(wake):
                    if not self.items:
                        await _pause(deadline)
            else:
                await self._suspend(min(left, SECONDS_MAX))
        return bool(self.items)

    async def take(self, deadline: float = math.inf) -> T | None:
        """Remove and return the oldest item; None if there is none until `deadline`."""
        while await self.wait(deadline):
            with suppress(IndexError):  # another thread was faster
                return self.items.popleft()
        return None

    def _block(self, seconds: float) -> None:
        # Wait on a Lock, because an interrupted `Event.wait` can block the thread that calls `set`.
        empty = threading.Lock()
        empty.acquire()
        with self._waking(empty.release):
            if not self.items:
                empty.acquire(timeout=seconds)

    async def _suspend(self, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        filled = asyncio.Event()
        timer = loop.call_later(seconds, filled.set)
        try:
            with self._waking(lambda: loop.call_soon_threadsafe(filled.set)):
                if not self.items:
                    await filled.wait()
        finally:
            timer.cancel()

    @contextmanager
    def _waking(self, wake: Callable[[], object]) -> Iterator[None]:
        self._waiters.add(wake)
        try:
            yield
        finally:
            self._waiters.discard(wake)


@types.coroutine
def _pause(deadline: float) -> Generator[float, None, None]:
    """Suspend a job until it is woken, or until `deadline`. `Background._work` continues it."""
    yield deadline


class Background:
    """Runs many jobs (coroutines) concurrently in one thread. The thread starts with the first job,
    and ends `IDLE_SECONDS` after the last job.

    An asyncio event loop isn't used for this, for two reasons: tests can freeze a loop's clock, and
    under gevent the loop would appear to run in all greenlets."""

    def __init__(self) -> None:
        # The lock is reentrant, because a finalizer may use it in a thread that already holds it.
        self._lock = threading.RLock()
        self._jobs: dict[Job, None] = {}
        self._ready = Inbox[Job | None]()
        self._thread_token: object = None
        """Identifies the only thread that may run the jobs, or is None if there is no such thread.
        An exception can interrupt `start` after it has created a thread. That thread doesn't find
        its token here, and exits at once."""
        self._idle_until = 0.0
        self._idle_seconds = IDLE_SECONDS

    @property
    def jobs(self) -> list[Job]:
        return [*self._jobs]

    def start(self, job: Job) -> None:
        """Start a job unless an equal one is running."""
        with self._lock:
            # Queue the job before it is registered. In the other order, an exception from a signal
            # handler could leave a registered job that never runs.
            self._ready.put(job)
            self._jobs[job] = None
            if self._thread_token is None:
                thread_token = object()
                with suppress(RuntimeError):  # the interpreter exits
                    in_thread(lambda: self._work(thread_token))
                    self._thread_token = thread_token

    def stop_waiting(self) -> None:
        """Let the thread end now if there are no jobs."""
        self._idle_until = 0.0
        self._ready.put(None)

    def _work(self, thread_token: object) -> None:
        """Continue each job when it is woken or its timeout is due, until no jobs are left."""
        # For each job, a function that runs it until its next wait and returns the wait's deadline.
        started: dict[Job, Callable[[], float]] = {}
        due: dict[Job, float] = {}  # the deadline of each job's current wait
        check_at = math.inf  # when to look for expired deadlines again
        while True:
            with self._lock:
                if (
                    self._thread_token is thread_token
                    and not self._jobs
                    and monotonic() >= self._idle_until
                ):
                    self._thread_token = None
                if self._thread_token is not thread_token:
                    return
            now = monotonic()
            if now >= check_at:
                self._ready.items.extend(job for job, at in due.items() if at <= now)
                due = {job: at for job, at in due.items() if at > now}
                check_at = max(min(due.values(), default=math.inf), now + TIMER_SECONDS)
            job = run(self._ready.take(check_at if started else self._idle_until))
            with self._lock:
                if job is None or job not in self._jobs:
                    continue
            try:
                if job not in started:
                    context = Context()
                    context.run(wake_job.set, partial(self._ready.put, job))
                    started[job] = partial(context.run, job().send, None)
                due[job] = started[job]()
                check_at = min(check_at, due[job])
            except Exception as end:
                if not isinstance(end, StopIteration):
                    log.exception("A background job has failed")
                due.pop(job, None)
                del started[job], self._jobs[job]
                self._idle_until = monotonic() + self._idle_seconds


async def sleep(seconds: float) -> None:
    await Inbox[None]().wait(deadline_in(seconds))


async def has_ended(future: Any, deadline: float = math.inf) -> bool:
    """Wait for a future of gRPC or of a thread, and return whether it has ended by `deadline`."""
    ended = Inbox[Any]()
    future.add_done_callback(ended.put)
    return await ended.wait(deadline)


async def result_of(future: Any) -> Any:
    """Return the result of a future of gRPC or of a thread. Cancelling the wait also cancels the
    future."""
    try:
        await has_ended(future)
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

    threading.Thread(target=call, name=THREAD_NAME, daemon=True).start()
    return future


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run one of the client's coroutines to its end in this thread."""
    # Use a copy of the context, so that an interrupt can't leave `is_blocking` set for the caller.
    context = copy_context()
    context.run(is_blocking.set, True)
    try:
        context.run(coroutine.send, None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a coroutine of the client waited for something other than an Inbox")


def require_threads() -> None:
    """Raise RuntimeError if background threads can't work under uWSGI.

    That is the case if uWSGI has threads disabled, or if it hasn't forked its workers yet. uWSGI
    doesn't call Python's fork hooks, so a worker would rely on threads of its parent."""
    uwsgi: Any = sys.modules.get("uwsgi")
    if not hasattr(uwsgi, "worker_id"):
        return
    is_forked = uwsgi.worker_id() or uwsgi.mule_id() or uwsgi.i_am_the_spooler()
    if not (is_forked and getattr(uwsgi, "has_threads", True)):
        raise RuntimeError("leases, locks and watches need uWSGI's --lazy-apps --enable-threads")


def running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
