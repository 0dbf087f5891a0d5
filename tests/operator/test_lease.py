"""When the active operator gives up its Lease."""

from __future__ import annotations

from typing import Any

import pytest

from kvserver.observability.logs import NULL_LOGGER
from kvserver.operator.lease import NAME, LeaderLease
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
