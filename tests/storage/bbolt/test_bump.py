"""Tests the revision that a restore derives from the clock."""

from __future__ import annotations

import random
from datetime import UTC, datetime

import pytest

from kvserver.storage.bbolt.bump import ClockBump, WrongClock

WRITES_PER_SECOND = 80_000


def start_of(year: int) -> float:
    return datetime(year, 1, 1, tzinfo=UTC).timestamp()


@pytest.mark.parametrize("first_revision", [1, 4 * 10**9, 10**13, 18 * 10**14])
def test_restores_in_any_order_never_repeat_a_revision(first_revision: int) -> None:
    rng = random.Random(0)
    now = start_of(2027)
    backups = [first_revision]
    for _ in range(200):
        seconds = rng.choice((1, 60, 86_400))
        now += seconds
        seen = backups[-1] + seconds * WRITES_PER_SECOND
        backups.append(seen)
        restored = ClockBump(now).revision_after(rng.choice(backups))
        assert restored > seen
        backups.append(restored)


def test_revision_has_at_most_14_digits_for_decades() -> None:
    assert ClockBump(start_of(2056)).revision_after(1) < 10**14


def test_clock_that_was_never_set_is_refused() -> None:
    with pytest.raises(WrongClock, match="set the clock"):
        ClockBump(start_of(1970))
