"""A worker thread runs jobs in order, reports their duration, and reports a failure once."""

import asyncio
import sys
from collections.abc import Iterator

import pytest

from kvserver.member.disk.worker_thread import WorkerThread


class StepClock:
    """A fake clock on which each job takes the next of the given durations."""

    def __init__(self) -> None:
        self.now = 0.0
        self.durations: list[float] = []
        self._is_start = True

    def monotonic(self) -> float:
        if not self._is_start and self.durations:
            self.now += self.durations.pop(0)
        self._is_start = not self._is_start
        return self.now

    def wall(self) -> float:
        return self.now


class Harness:
    def __init__(self) -> None:
        self.clock = StepClock()
        self.errors: list[BaseException] = []
        self.thread = WorkerThread(
            "test", asyncio.get_running_loop(), self.clock, self.errors.append
        )
        self.thread.start()


@pytest.fixture
async def harness() -> "Iterator[Harness]":
    harness = Harness()
    yield harness
    harness.thread.stop()


async def test_worker_thread_runs_jobs_in_submission_order(harness: Harness) -> None:
    ran: list[int] = []
    last: asyncio.Future[float] = asyncio.get_running_loop().create_future()
    for number in range(50):
        harness.thread.submit(lambda number=number: ran.append(number), lambda took: None)
    harness.thread.submit(lambda: None, last.set_result)
    await last
    assert ran == list(range(50))


async def test_failed_job_is_reported_once_and_stops_later_jobs(harness: Harness) -> None:
    """A failed sync is never retried, because the kernel may have dropped the data."""
    ran: list[str] = []

    def fail() -> None:
        raise OSError("no space")

    harness.thread.submit(fail, lambda took: ran.append("done"))
    harness.thread.submit(lambda: ran.append("later"), lambda took: None)
    harness.thread.stop()
    await asyncio.sleep(0)
    assert [str(error) for error in harness.errors] == ["no space"]
    assert ran == []


async def test_worker_thread_reports_the_duration_of_each_job(harness: Harness) -> None:
    harness.clock.durations.append(0.25)
    done: asyncio.Future[float] = asyncio.get_running_loop().create_future()
    harness.thread.submit(lambda: None, done.set_result)
    assert await done == pytest.approx(0.25)


async def test_worker_thread_makes_progress_when_a_busy_event_loop_yields_the_gil(
    harness: Harness,
) -> None:
    ran: list[str] = []
    before = sys.getswitchinterval()
    sys.setswitchinterval(600)  # from here on only `yield_gil` releases the GIL
    try:
        harness.thread.submit(lambda: ran.append("there"), lambda took: None)
        for _ in range(100_000):
            if ran:
                break
            harness.thread.yield_gil()
    finally:
        sys.setswitchinterval(before)
    assert ran == ["there"]
