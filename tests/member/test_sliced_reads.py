"""Sliced reads block the loop for at most one slice, however many there are."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from kvserver.member.sliced_reads import SlicedReads
from kvserver.platform.scheduler import SLICE_SECONDS_MAX
from tests.support.members.manual_loop import ManualLoop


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
