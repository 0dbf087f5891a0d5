"""The sizes of the pages of `iterate`, with a simulated member and clock."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import pytest

from kvserver.client import CallFailed
from kvserver.client.key_calls import Pages
from kvserver.client.waiting import run
from kvserver.errors import Code
from kvserver.proto import rpc_pb2


@dataclass
class Member:
    """Stands for a client with a timeout of ten seconds, and for its member."""

    key_count: int
    fixed_seconds: float = 0.0
    seconds_per_key: float = 1e-5
    fast_calls: int = 0
    """How many of the first calls don't have the fixed cost."""
    failing_call: int = 0
    now: float = 0.0
    timeouts: int = 0
    limits: list[int] = field(default_factory=list)
    _seconds: float = 10.0

    async def range(self, *keys: bytes, limit: int, **options: object) -> rpc_pb2.RangeResponse:
        self.limits.append(limit)
        count = min(limit, self.key_count)
        seconds = count * self.seconds_per_key
        if len(self.limits) > self.fast_calls:
            seconds += self.fixed_seconds
        self.now += min(seconds, self._seconds)
        if seconds > self._seconds or len(self.limits) == self.failing_call:
            self.timeouts += 1
            raise CallFailed(Code.DEADLINE_EXCEEDED, "", "", was_sent=True)
        self.key_count -= count
        return rpc_pb2.RangeResponse(kvs=[{"key": b"k"}] * count, more=self.key_count > 0)


@pytest.fixture
def read_all(monkeypatch: pytest.MonkeyPatch):
    def read(member: Member, keys_only: bool = False) -> Member:
        monkeypatch.setattr("kvserver.client.key_calls.monotonic", lambda: member.now)
        pages = Pages(member, b"", b"", 0, 10_000, keys_only)
        while run(pages.next()):
            continue
        assert member.key_count == 0
        return member

    return read


@pytest.mark.parametrize("keys_only", [True, False])
@pytest.mark.parametrize("key_count", [100, 1700, 6820, 60_000])
def test_fixed_cost_at_most_doubles_the_number_of_pages(
    read_all, key_count: int, keys_only: bool
) -> None:
    usual = read_all(Member(key_count), keys_only)
    slow = read_all(Member(key_count, fixed_seconds=3), keys_only)
    assert len(slow.limits) <= 2 * len(usual.limits)


def test_pages_still_grow_if_the_fixed_cost_begins_later(read_all) -> None:
    assert read_all(Member(60_000, fixed_seconds=3, fast_calls=1)).limits[-1] == 10_000


def test_pages_do_not_shrink_if_the_fixed_cost_is_near_the_timeout(read_all) -> None:
    assert read_all(Member(30_000, fixed_seconds=9), keys_only=True).limits == [10_000] * 3


def test_pages_grow_slowly_after_a_timeout(read_all) -> None:
    member = read_all(Member(20_000, fixed_seconds=3, failing_call=2), keys_only=True)
    assert member.limits[:5] == [10_000, 10_000, 1250, 1407, 1583]


@pytest.mark.parametrize(
    ("seconds_per_key", "timeouts"), [(0.001, 0), (0.05, 0), (0.2, 0), (0.45, 0), (2, 1), (9, 2)]
)
def test_values_arrive_over_a_slow_link_without_repeated_timeouts(
    read_all, seconds_per_key: float, timeouts: int
) -> None:
    assert read_all(Member(1000, seconds_per_key=seconds_per_key)).timeouts == timeouts


def test_pages_grow_without_a_timeout(read_all) -> None:
    assert read_all(Member(60_000, _seconds=math.inf)).limits[-1] == 10_000
