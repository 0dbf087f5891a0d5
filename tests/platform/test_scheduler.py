"""The scheduler on virtual time, and the rule that no other code schedules sliced work."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

import kvserver
from kvserver.platform.scheduler import SLICE_SECONDS_MAX, STEP_SECONDS, Job, Scheduler, WorkQueue
from tests.support.members.manual_loop import ManualLoop


class Work:
    """Jobs that record their steps."""

    def __init__(self) -> None:
        self.steps: list[str] = []
        self.loop = ManualLoop()
        self.scheduler = self.loop.scheduler

    def job(self, queue: WorkQueue, name: str, seconds: float = 0.0, steps: int = 99) -> Job:
        def step() -> bool:
            self.steps.append(name)
            self.loop.now += seconds
            return self.steps.count(name) < steps

        return Job(queue, step)

    def iterations(self, count: int) -> list[str]:
        """Run `count` loop iterations and return the names of the steps that ran in each."""
        found = []
        for _ in range(count):
            first = len(self.steps)
            self.loop.iterate()
            found.append("".join(self.steps[first:]))
        return found


@pytest.fixture
def work() -> Work:
    return Work()


def test_jobs_of_one_queue_take_turns_within_the_time_budget_of_the_queue(work: Work) -> None:
    for name in "abcde":
        work.job(work.scheduler.requests, name, 0.6 * SLICE_SECONDS_MAX).wake()
    assert work.iterations(4) == ["ab", "cd", "ea", "bc"]


def test_full_queue_does_not_starve_the_other_queues(work: Work) -> None:
    for name in "abcde":
        work.job(work.scheduler.requests, name, 2 * SLICE_SECONDS_MAX).wake()
    work.job(work.scheduler.applying, "A", SLICE_SECONDS_MAX).wake()
    work.job(work.scheduler.maintenance, "M", SLICE_SECONDS_MAX).wake()
    assert work.iterations(3) == ["aAM", "bAM", "cAM"]


def test_scheduler_runs_one_step_of_a_job_per_event_loop_iteration_until_it_is_done(
    work: Work,
) -> None:
    job = work.job(work.scheduler.maintenance, "a", steps=2)
    job.wake()
    job.wake()
    assert work.iterations(3) == ["a", "a", ""]
    assert not work.loop.ready
    job.wake()
    assert work.iterations(2) == ["a", ""]


def test_job_pauses_once_and_only_after_a_step(work: Work) -> None:
    job = work.job(work.scheduler.maintenance, "a")
    job.pause_seconds = 1.0
    job.wake()
    assert work.iterations(3) == ["a", "", ""]
    work.loop.now = 1.0
    assert work.iterations(4)[-2:] == ["a", "a"]


def test_delayed_job_runs_only_after_its_delay(work: Work) -> None:
    work.job(work.scheduler.maintenance, "a", steps=1).wake(1.0)
    work.loop.now = 0.9
    assert work.iterations(2) == ["", ""]
    work.loop.run()
    assert (work.steps, work.loop.now) == (["a"], 1.0)


def test_stopped_scheduler_ends_background_jobs_but_still_runs_other_callbacks(work: Work) -> None:
    work.job(work.scheduler.requests, "a").wake()
    work.scheduler.requests.add(lambda: work.steps.append("b"))
    work.scheduler.stop()
    work.loop.run()
    assert work.steps == ["b"]


def test_scheduler_yields_the_gil_and_runs_priority_work_before_serving_each_queue(
    work: Work,
) -> None:
    work.loop = ManualLoop(yield_gil=lambda: work.steps.append("W"))
    queue = WorkQueue(work.loop.scheduler, STEP_SECONDS, lambda: work.steps.append("P"))
    work.job(queue, "a", steps=2).wake()
    assert work.iterations(3) == ["WPa", "WPa", ""]


def test_time_budget_for_unqueued_work_resets_in_every_event_loop_iteration() -> None:
    loop = ManualLoop(yield_gil=lambda: pytest.fail("no step waits, so the loop must not pause"))
    queue = loop.scheduler.requests
    assert not queue.check_clock()
    loop.now += SLICE_SECONDS_MAX
    assert queue.check_clock() and queue.is_over
    loop.iterate()
    assert not queue.is_over and not queue.check_clock()


async def test_coroutines_share_one_time_budget_and_cancelled_coroutines_consume_none_of_it() -> (
    None
):
    turns: list[str] = []
    scheduler = Scheduler(asyncio.get_running_loop(), lambda: 0.0, lambda: turns.append(""))
    by_turn: dict[int, str] = {}

    async def step(name: str) -> None:
        await scheduler.requests.next_turn()
        by_turn[len(turns)] = by_turn.get(len(turns), "") + name

    tasks = [asyncio.create_task(step(name)) for name in "abcdef"]
    asyncio.get_running_loop().call_soon(tasks[1].cancel)
    await asyncio.wait(tasks)
    assert list(by_turn.values()) == ["ac", "de", "f"]


OWN_SCHEDULING = re.compile(
    r"\b(sleep|call_later)\(\s*0(\.0*)?\s*[,)]"
    r"|\bSLICE_SECONDS_MAX\b|\byield_gil\(\)"
    r"|def (?P<name>\w+)\((?:(?!\bdef ).)*?call_soon\(\s*self\.(?P=name)\b",
    re.DOTALL,
)


@pytest.mark.parametrize(
    "code",
    [
        "await asyncio.sleep(0)",
        "loop.call_later(0.0, step)",
        "end = now + SLICE_SECONDS_MAX",
        "def _step(self):\n    self._loop.call_soon(self._step)",
    ],
)
def test_source_check_detects_each_way_of_bypassing_the_scheduler(code: str) -> None:
    assert OWN_SCHEDULING.search(code)


@pytest.mark.integration
def test_no_module_bypasses_the_scheduler_to_run_work_in_steps() -> None:
    # If this fails, use `Job` or `WorkQueue.next_turn` in the reported code.
    package = Path(kvserver.__file__).parent
    found = [
        f"{path.relative_to(package)}: {match[0]}"
        for path in package.rglob("*.py")
        if path != package / "platform" / "scheduler.py"
        if path.parent != package / "client"  # it runs on an application's loop, without one
        for match in OWN_SCHEDULING.finditer(path.read_text())
    ]
    assert found == []
