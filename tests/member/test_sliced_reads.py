"""Work in slices: however many jobs there are, the loop is free after one slice's time."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

from kvserver.limits import SLICE_SECONDS_MAX
from kvserver.member.sliced_reads import RUNS_MAX, Background
from kvserver.observability.logs import Logger


class Loop:
    """Callbacks, and a clock that jobs move."""

    def __init__(self) -> None:
        self.now = 0.0
        self.ready: deque[Callable[[], Any]] = deque()

    def monotonic(self) -> float:
        return self.now

    def call_soon(self, callback: Callable[[], Any]) -> None:
        self.ready.append(callback)


class Job:
    def __init__(self, loop: Loop, slices: int) -> None:
        self._loop, self._slices = loop, slices

    def step(self) -> bool:
        self._loop.now += SLICE_SECONDS_MAX
        self._slices -= 1
        return self._slices == 0

    def upcoming(self) -> list[bytes]:
        return [b"revision"]


class Caller:
    cancelled = False

    def __init__(self, name: str, answered: list[str]) -> None:
        self._name, self._answered = name, answered

    def reply(self, body: bytes) -> None:
        self._answered.append(self._name)

    def fail(self, code: int, message: str) -> None:
        raise AssertionError(message)


def background_on(loop: Loop, **read_ahead: Any) -> Background:
    config = SimpleNamespace(compaction_sleep_interval=0.0)
    runtime: Any = SimpleNamespace(loop=loop, clock=loop, log=Logger(()), config=config)
    storage: Any = SimpleNamespace(
        read_ahead=SimpleNamespace(**read_ahead), let_append_run=lambda: None
    )
    return Background(runtime, storage)


def test_background_jobs_share_one_slice_per_iteration() -> None:
    loop = Loop()
    answered: list[str] = []
    background = background_on(loop, is_active=False)
    background.run(Job(loop, 20), Caller("long", answered), bytes)
    for number in range(10):
        background.run(Job(loop, 2), Caller(str(number), answered), bytes)
    while loop.ready:
        began = loop.now
        for _ in range(len(loop.ready)):
            loop.ready.popleft()()
        assert loop.now <= began + SLICE_SECONDS_MAX
    assert answered == [*map(str, range(10)), "long"]


def test_long_reads_wait_while_many_are_under_way() -> None:
    loop = Loop()
    answered: list[str] = []
    background = background_on(loop, is_active=False)
    under_way: list[int] = []

    def begin(number: int) -> None:
        under_way.append(len(answered))
        background.run(Job(loop, 3), Caller(str(number), answered), bytes)

    for number in range(RUNS_MAX):
        assert not background.is_full
        begin(number)
    assert background.is_full
    for number in range(RUNS_MAX, 3 * RUNS_MAX):
        background.when_free(partial(begin, number))
    while loop.ready:
        loop.ready.popleft()()
    assert sorted(answered, key=int) == [str(number) for number in range(3 * RUNS_MAX)]
    assert under_way[RUNS_MAX:] == [number + 1 for number in range(2 * RUNS_MAX)]


def test_short_reads_do_not_keep_long_ones_waiting() -> None:
    loop = Loop()
    background = background_on(loop, is_active=False)
    for _ in range(2 * RUNS_MAX):
        background.run(Job(loop, 2), Caller("short", []), bytes, is_long=False)
    assert not background.is_full


def test_reads_that_wait_for_the_disk_count_as_under_way() -> None:
    """All of them may, while others wait for their end."""
    loop = Loop()
    answered: list[str] = []
    arrived: list[Callable[[], None]] = []

    def begin(upcoming: object, then: Callable[[], None]) -> bool:
        arrived.append(then)
        return True

    background = background_on(loop, is_active=True, begin=begin)
    for number in range(RUNS_MAX):
        background.run(Job(loop, 1), Caller(str(number), answered), bytes)
    last = partial(background.run, Job(loop, 1), Caller("last", answered), bytes)
    background.when_free(last)
    while loop.ready:
        loop.ready.popleft()()
    assert background.is_full and not answered
    while arrived:
        arrived.pop()()
        while loop.ready:
            loop.ready.popleft()()
    assert len(answered) == RUNS_MAX + 1
