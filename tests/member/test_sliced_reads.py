"""Sliced reads block the loop for at most one slice, however many there are."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

from kvserver.member.sliced_reads import LONG_READS_MAX, SlicedReads
from kvserver.platform.scheduler import SLICE_SECONDS_MAX
from tests.support.manual_loop import ManualLoop


class Cursor:
    def __init__(self, loop: ManualLoop, slices: int) -> None:
        self._loop, self._slices = loop, slices

    def step(self) -> bool:
        self._loop.now += SLICE_SECONDS_MAX
        self._slices -= 1
        return self._slices == 0

    def upcoming(self) -> list[bytes]:
        return [b"revision"]


class Caller:
    cancelled = False
    on_cancel: Any = None

    def __init__(self, name: str, answered: list[str]) -> None:
        self._name, self._answered = name, answered

    def reply(self, body: bytes) -> None:
        self._answered.append(self._name)

    def fail(self, code: int, message: str) -> None:
        raise AssertionError(message)


def reads_on(loop: ManualLoop, **read_ahead: Any) -> SlicedReads:
    ahead: Any = SimpleNamespace(**read_ahead)
    return SlicedReads(loop.scheduler.requests, ahead)


def test_all_reads_share_one_time_budget_per_event_loop_iteration() -> None:
    loop = ManualLoop()
    answered: list[str] = []
    reads = reads_on(loop, is_active=False)
    reads.run(Cursor(loop, 20), Caller("long", answered), bytes)
    for number in range(10):
        reads.run(Cursor(loop, 2), Caller(str(number), answered), bytes)
    while loop.ready:
        began = loop.now
        for _ in range(len(loop.ready)):
            loop.ready.popleft()()
        assert loop.now <= began + SLICE_SECONDS_MAX
    assert answered == [*map(str, range(10)), "long"]


def test_long_read_waits_while_too_many_other_long_reads_are_running() -> None:
    loop = ManualLoop()
    answered: list[str] = []
    reads = reads_on(loop, is_active=False)
    under_way: list[int] = []

    def begin(number: int) -> None:
        under_way.append(number + 1 - len(answered))
        reads.run(Cursor(loop, 3), Caller(str(number), answered), bytes)

    for number in range(LONG_READS_MAX):
        assert not reads.is_full
        begin(number)
    assert reads.is_full
    for number in range(LONG_READS_MAX, 3 * LONG_READS_MAX):
        reads.when_free(Caller("", []), partial(begin, number))
    while loop.ready:
        loop.ready.popleft()()
    assert answered == [str(number) for number in range(3 * LONG_READS_MAX)]
    assert max(under_way) == LONG_READS_MAX


def test_short_reads_do_not_keep_long_ones_waiting() -> None:
    loop = ManualLoop()
    reads = reads_on(loop, is_active=False)
    for _ in range(2 * LONG_READS_MAX):
        reads.run(Cursor(loop, 2), Caller("short", []), bytes, is_long=False)
    assert not reads.is_full


def test_reads_waiting_for_the_disk_count_towards_the_limit_on_concurrent_long_reads() -> None:
    # All running reads may be waiting for the disk while further reads wait for them.
    loop = ManualLoop()
    answered: list[str] = []
    arrived: list[Callable[[], None]] = []

    def begin(upcoming: object, then: Callable[[], None]) -> bool:
        arrived.append(then)
        return True

    reads = reads_on(loop, is_active=True, begin=begin)
    for number in range(LONG_READS_MAX):
        reads.run(Cursor(loop, 1), Caller(str(number), answered), bytes)
    last = partial(reads.run, Cursor(loop, 1), Caller("last", answered), bytes)
    reads.when_free(Caller("", []), last)
    while loop.ready:
        loop.ready.popleft()()
    assert reads.is_full and not answered
    while arrived:
        arrived.pop()()
        while loop.ready:
            loop.ready.popleft()()
    assert len(answered) == LONG_READS_MAX + 1


def test_new_long_read_does_not_start_before_a_long_read_that_is_already_waiting() -> None:
    loop = ManualLoop()
    answered: list[str] = []
    reads = reads_on(loop, is_active=False)
    for _ in range(LONG_READS_MAX):
        reads.run(Cursor(loop, 1), Caller("first", answered), bytes)
    full_at_admission: list[bool] = []
    reads.when_free(Caller("", []), lambda: full_at_admission.append(reads.is_full))
    loop.iterate()
    assert answered and reads.is_full
    loop.run()
    assert full_at_admission == [False]


def test_waiting_read_is_freed_as_soon_as_it_is_cancelled() -> None:
    loop = ManualLoop()
    reads = reads_on(loop, is_active=False)
    call, cursor = Caller("cancelled", []), Cursor(loop, 1)
    reads.when_free(call, partial(reads.run, cursor, call, bytes))
    reference = weakref.ref(cursor)
    del cursor
    call.on_cancel()
    call.on_cancel = None
    assert reference() is None and not reads.is_full


def test_long_responses_to_writes_take_turns_with_waiting_reads() -> None:
    loop = ManualLoop()
    reads = reads_on(loop, is_active=False)
    begun: list[str] = []
    reads.run(Cursor(loop, 1), Caller("running", []), bytes)
    for name in "rrrrww":
        reads.when_free(Caller(name, []), partial(begun.append, name), is_write=name == "w")
    loop.run()
    assert "".join(begun) == "wrwrrr"
