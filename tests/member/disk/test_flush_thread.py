"""The flush thread and its hand-over with the loop (design D1): who runs when, never how fast."""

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


class Rig:
    """A flush thread, what it reported, and a loop that is never idle while `is_busy`."""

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
async def rig() -> AsyncIterator[Rig]:
    made = Rig()
    made.thread.start()
    yield made
    made.is_busy = False
    await made.thread.close()


def traced_slices(trace: list[str], count: int) -> Callable[[Pause], None]:
    """Slices that give the GIL up in their middle, as LMDB calls do."""
    idle = threading.Event()

    def body(pause: Pause) -> None:
        for _ in range(count):
            with pause:
                trace.append("begin")
                idle.wait(0.001)
                trace.append("end")

    return body


async def test_loop_pauses_during_slices_only(rig: Rig) -> None:
    rig.thread.loop_pause = LoopPause(rig.loop, seconds_max=PATIENCE_SECONDS)
    await rig.run(traced_slices(rig.trace, 20))
    assert rig.thread.loop_pause.slices_total == 20
    assert rig.thread.loop_pause.slices_overdue_total == 0
    begins = [at for at, what in enumerate(rig.trace) if what == "begin"]
    assert len(begins) == 20
    for at, following in zip(begins, [*begins[1:], len(rig.trace)], strict=True):
        assert rig.trace[at + 1] == "end"
        assert "turn" in rig.trace[at + 2 : following]


async def test_overdue_slice_does_not_block_the_loop(
    rig: Rig,
) -> None:
    rig.thread.loop_pause = LoopPause(rig.loop, seconds_max=0.001)
    loop_went_on = threading.Event()

    def body(pause: Pause) -> None:
        with pause:
            rig.loop.call_soon_threadsafe(loop_went_on.set)
            assert loop_went_on.wait(PATIENCE_SECONDS)
        rig.thread.loop_pause._seconds_max = PATIENCE_SECONDS
        traced_slices(rig.trace, 5)(pause)

    await rig.run(body)
    assert rig.thread.loop_pause.slices_overdue_total == 1
    for at, what in enumerate(rig.trace):
        if what == "begin":
            assert rig.trace[at + 1] == "end"


async def test_slice_that_raises_resumes_the_loop(rig: Rig) -> None:
    def body(pause: Pause) -> None:
        with pytest.raises(ValueError, match="in a slice"), pause:
            raise ValueError("in a slice")
        traced_slices(rig.trace, 1)(pause)

    await rig.run(body)
    assert "end" in rig.trace


def test_ended_loop_does_not_block_the_thread() -> None:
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


async def test_results_arrive_on_the_loop_in_order(rig: Rig) -> None:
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
        rig.thread.submit(job, done(number))
    await rig.thread.close()
    assert order == [0, 1, 2, 3, 4]
    assert len(set(ran_on)) == 1 and ran_on[0] != loop_thread


async def test_exception_is_fatal_and_stops_later_jobs(rig: Rig) -> None:
    """A failed flush is never retried (lessons: a failed fsync retried)."""
    ran: list[str] = []

    def fail(pause: Pause) -> None:
        raise FatalError("the disk is gone")

    rig.thread.submit(CallableJob(fail), lambda job: ran.append("failed job's callback"))
    rig.thread.submit(CallableJob(lambda pause: ran.append("later")), lambda job: None)
    await rig.thread.close()
    assert [str(error) for error in rig.fatal] == ["the disk is gone"]
    assert ran == []


async def test_close_without_start() -> None:
    await FlushThread(asyncio.get_running_loop(), SystemClock(), lambda error: None).close()


async def test_backend_is_flushed_and_defragmented_next_to_a_busy_loop(
    rig: Rig, tmp_path: Path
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
        rig.thread.submit(close_old, after_close)

    def after_flush(job: Job) -> None:
        results.append(backend.finish_flush(job))
        defragment = backend.begin_defragment()
        assert defragment is not None
        rig.thread.submit(defragment, after_defragment)

    flush = backend.begin_flush()
    assert flush is not None
    rig.thread.submit(flush, after_flush)
    await asyncio.wait_for(finished.wait(), PATIENCE_SECONDS)
    assert results[0] == 3500
    assert rig.thread.loop_pause.slices_total >= 4  # 3500 records, 1000 a slice
    assert sum(len(piece) for piece in backend.scan_all()) == 3500
    backend.close()
