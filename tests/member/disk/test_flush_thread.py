"""The order in which the flush thread and the event loop run."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from kvserver.errors import FatalError
from kvserver.member.disk.flush_thread import FlushThread, LoopPause
from kvserver.platform.clock import SystemClock
from kvserver.storage.backend.api import Job, Pause
from kvserver.storage.backend.lmdb import LmdbBackend

PATIENCE_SECONDS = 60.0


class CallableJob:
    def __init__(self, body: Callable[[Pause], None]) -> None:
        self._body = body

    def run(self, pause: Pause) -> None:
        self._body(pause)


class Harness:
    """A flush thread with its reported errors, next to a loop that is never idle while
    `is_busy`."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.fatal: list[BaseException] = []
        self.thread = FlushThread(self.loop, SystemClock(), self.fatal.append)
        self.trace: list[str] = []
        self.is_busy = True
        self.loop.call_soon(self._turn)

    def _turn(self) -> None:
        self.trace.append("turn")
        if self.is_busy:
            self.loop.call_soon(self._turn)

    async def run(self, body: Callable[[Pause], None]) -> None:
        done = asyncio.Event()
        self.thread.submit(CallableJob(body), lambda job: done.set())
        await asyncio.wait_for(done.wait(), PATIENCE_SECONDS)


@pytest.fixture
async def harness() -> AsyncIterator[Harness]:
    instance = Harness()
    instance.thread.start()
    yield instance
    instance.is_busy = False
    await instance.thread.close()


def traced_slices(trace: list[str], count: int) -> Callable[[Pause], None]:
    """Return a job body whose slices release the GIL halfway, as LMDB calls do."""
    idle = threading.Event()

    def body(pause: Pause) -> None:
        for _ in range(count):
            with pause:
                trace.append("begin")
                idle.wait(0.001)
                trace.append("end")

    return body


async def test_event_loop_pauses_only_while_a_batch_is_being_flushed(harness: Harness) -> None:
    harness.thread.loop_pause = LoopPause(harness.loop, seconds_max=PATIENCE_SECONDS)
    await harness.run(traced_slices(harness.trace, 20))
    assert harness.thread.loop_pause.slices_total == 20
    assert harness.thread.loop_pause.slices_overdue_total == 0
    begins = [at for at, event in enumerate(harness.trace) if event == "begin"]
    assert len(begins) == 20
    for at, following in zip(begins, [*begins[1:], len(harness.trace)], strict=True):
        assert harness.trace[at + 1] == "end"
        assert "turn" in harness.trace[at + 2 : following]


async def test_event_loop_resumes_if_a_flush_batch_takes_too_long(
    harness: Harness,
) -> None:
    harness.thread.loop_pause = LoopPause(harness.loop, seconds_max=0.001)
    loop_resumed = threading.Event()

    def body(pause: Pause) -> None:
        with pause:
            harness.loop.call_soon_threadsafe(loop_resumed.set)
            assert loop_resumed.wait(PATIENCE_SECONDS)
        harness.thread.loop_pause._seconds_max = PATIENCE_SECONDS
        traced_slices(harness.trace, 5)(pause)

    await harness.run(body)
    assert harness.thread.loop_pause.slices_overdue_total == 1
    for at, event in enumerate(harness.trace):
        if event == "begin":
            assert harness.trace[at + 1] == "end"


async def test_event_loop_resumes_if_a_flush_batch_raises(harness: Harness) -> None:
    def body(pause: Pause) -> None:
        with pytest.raises(ValueError, match="in a slice"), pause:
            raise ValueError("in a slice")
        traced_slices(harness.trace, 1)(pause)

    await harness.run(body)
    assert "end" in harness.trace


def test_closed_event_loop_does_not_block_the_flush_thread() -> None:
    for is_closed in (True, False):
        loop = asyncio.new_event_loop()
        thread = FlushThread(loop, SystemClock(), lambda error: None)
        finished = threading.Event()

        def body(pause: Pause, finished: threading.Event = finished) -> None:
            with pause:
                pass
            with pause:
                finished.set()

        if is_closed:
            loop.close()
        thread.start()
        thread.submit(CallableJob(body), lambda job: None)
        assert finished.wait(PATIENCE_SECONDS)
        asyncio.run(thread.close())
        loop.close()


async def test_flush_results_arrive_on_the_loop_in_order(harness: Harness) -> None:
    order: list[int] = []
    loop_thread = threading.get_ident()

    def done(number: int) -> Callable[[Job], None]:
        def note(job: Job) -> None:
            assert threading.get_ident() == loop_thread
            order.append(number)

        return note

    ran_on: list[int] = []
    for number in range(5):
        job = CallableJob(lambda pause: ran_on.append(threading.get_ident()))
        harness.thread.submit(job, done(number))
    await harness.thread.close()
    assert order == [0, 1, 2, 3, 4]
    assert len(set(ran_on)) == 1 and ran_on[0] != loop_thread


async def test_exception_in_a_flush_is_fatal_and_stops_later_jobs(harness: Harness) -> None:
    """A failed flush is never retried, because the kernel may have dropped the data."""
    ran: list[str] = []

    def fail(pause: Pause) -> None:
        raise FatalError("the disk is gone")

    harness.thread.submit(CallableJob(fail), lambda job: ran.append("failed job's callback"))
    harness.thread.submit(CallableJob(lambda pause: ran.append("later")), lambda job: None)
    await harness.thread.close()
    assert [str(error) for error in harness.fatal] == ["the disk is gone"]
    assert ran == []


async def test_flush_thread_can_be_closed_without_being_started() -> None:
    await FlushThread(asyncio.get_running_loop(), SystemClock(), lambda error: None).close()


@pytest.mark.integration
async def test_flush_and_defragmentation_finish_while_the_event_loop_is_busy(
    harness: Harness, tmp_path: Path
) -> None:
    backend = LmdbBackend(str(tmp_path / "db"), 64 * 1024 * 1024)
    for main in range(1, 3501):
        backend.append(main.to_bytes(8) + b"_" + bytes(8), b"record")
        backend.set_applied_position(main, 1, b"")
    finished = asyncio.Event()
    results: list[object] = []

    def after_close(job: Job) -> None:
        finished.set()

    def after_defragment(job: Job) -> None:
        result, close_old = backend.finish_defragment(job)
        results.append(result)
        harness.thread.submit(close_old, after_close)

    def after_flush(job: Job) -> None:
        results.append(backend.finish_flush(job))
        defragment = backend.begin_defragment()
        assert defragment is not None
        harness.thread.submit(defragment, after_defragment)

    flush = backend.begin_flush()
    assert flush is not None
    harness.thread.submit(flush, after_flush)
    await asyncio.wait_for(finished.wait(), PATIENCE_SECONDS)
    assert results[0] == 3500
    assert harness.thread.loop_pause.slices_total >= 4  # 3500 records, 1000 a slice
    assert sum(len(piece) for piece in backend.scan_all()) == 3500
    backend.close()
