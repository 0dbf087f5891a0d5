"""When the active operator gives up its Lease."""

from __future__ import annotations

import threading
from typing import Any

import httpx2
import pytest

from kvserver.observability.logs import NULL_LOGGER
from kvserver.operator.lease import NAME, LeaderLease
from kvserver.platform.clock import SystemClock
from tests.observability.clocks import FixedClock
from tests.operator.fake_api import FakeApi

LEASE_SECONDS = 15


class Timeline(FixedClock):
    """A clock, and an event that is set after a minute. The first `failures` renewals fail."""

    def __init__(self, failures: int) -> None:
        super().__init__(0.0)
        self.api = FakeApi()
        self._failures = failures

    def wait(self, seconds: float) -> bool:
        self.now += seconds + 0.01
        self.api.stored.clear()
        self.api.rejected = {NAME: 503} if self._failures > 0 else {}
        self._failures -= 1
        return self.now > 60


@pytest.mark.parametrize(("failures", "is_lost"), [(1, False), (2, False), (99, True)])
def test_failed_renewal_is_repeated_while_the_lease_is_valid(failures: int, is_lost: bool) -> None:
    timeline: Any = Timeline(failures)
    lost_at: list[float] = []
    lease = LeaderLease(timeline.api, "n", "a", LEASE_SECONDS, timeline, NULL_LOGGER)
    lease.keep_renewing(timeline, lambda: lost_at.append(timeline.now))
    assert len(lost_at) == is_lost and all(at < LEASE_SECONDS for at in lost_at)


def test_renewal_that_times_out_is_repeated_at_once() -> None:
    timeline: Any = Timeline(0)
    create = timeline.api.create

    def time_out_once(_: Any) -> None:
        timeline.now += 7
        timeline.api.create = create
        raise httpx2.ReadTimeout("no response")

    timeline.api.create = time_out_once
    lease = LeaderLease(timeline.api, "n", "a", LEASE_SECONDS, timeline, NULL_LOGGER)
    lease.keep_renewing(timeline, lambda: pytest.fail("the Lease was lost"))
    assert timeline.api.create == create


def test_lease_is_lost_while_a_renewal_hangs(monkeypatch) -> None:
    api: Any = FakeApi()
    is_answered, is_lost = threading.Event(), threading.Event()
    monkeypatch.setattr(api, "get", lambda *_, **__: is_answered.wait() and None)
    lease = LeaderLease(api, "n", "a", 1, SystemClock(), NULL_LOGGER)
    stopped = threading.Event()
    threading.Thread(target=lease.keep_renewing, args=(stopped, is_lost.set)).start()
    try:
        assert is_lost.wait(20)
    finally:
        stopped.set()
        is_answered.set()


def test_duration_counts_from_the_request_and_not_from_its_late_response() -> None:
    timeline: Any = Timeline(0)
    written_at: list[float] = []

    def create_and_respond_late(_: Any) -> None:
        written_at.append(timeline.now)
        timeline.now += 8
        timeline.api.create = fail

    def fail(_: Any) -> None:
        raise httpx2.ConnectError("unreachable")

    timeline.api.create = create_and_respond_late
    lost_at: list[float] = []
    lease = LeaderLease(timeline.api, "n", "a", LEASE_SECONDS, timeline, NULL_LOGGER)
    lease.keep_renewing(timeline, lambda: lost_at.append(timeline.now))
    assert lost_at[0] < written_at[0] + LEASE_SECONDS
