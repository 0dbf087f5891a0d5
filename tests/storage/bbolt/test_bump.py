"""Tests the revision that a restore derives from the clock."""

from __future__ import annotations

import random
from datetime import UTC, datetime

import pytest

from kvserver.storage.bbolt.bump import SHARED_BUMP, ClockBump, WrongClock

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


@pytest.mark.parametrize("seed", range(5))
def test_quick_restores_of_several_members_follow_the_clock(seed: int) -> None:
    """Each round restores any earlier backup with kvutl, and lets the first leader raise it."""
    rng = random.Random(seed)
    now = start_of(2027)
    backups = [5]
    for _ in range(50):
        shared = SHARED_BUMP.revision_after(rng.choice((backups[-1], rng.choice(backups))))
        now += SHARED_BUMP.wait_seconds(shared, now) + rng.choice((1, 5, 3600))
        raised = ClockBump(now).revision_after(shared)
        assert backups[-1] < raised == ClockBump(now).revision_after(0)
        now += 1
        backups.append(raised + rng.randrange(WRITES_PER_SECOND))


@pytest.mark.parametrize("lead", [0, 10**5, 10**9])
def test_backup_slightly_ahead_of_the_clock_is_not_doubled(lead: int) -> None:
    bump = ClockBump(start_of(2027))
    backup = bump.revision_after(0) + lead
    assert bump.revision_after(backup) == backup + 10**6


@pytest.mark.parametrize(("backup", "added"), [(5, 10**9), (4 * 10**9, 10**9), (7 * 10**12, 10**6)])
def test_several_members_are_raised_without_their_leader(backup: int, added: int) -> None:
    """If the election needs etcd's votes, this is the only protection."""
    assert SHARED_BUMP.revision_after(backup) == backup + added


@pytest.mark.parametrize("revision", [10**9, 10**13])
def test_restore_far_from_the_clock_does_not_wait(revision: int) -> None:
    assert SHARED_BUMP.wait_seconds(revision, start_of(2027)) == 0


def test_revision_has_at_most_14_digits_for_decades() -> None:
    assert ClockBump(start_of(2056)).revision_after(1) < 10**14


def test_clock_that_was_never_set_is_refused() -> None:
    with pytest.raises(WrongClock, match="set the clock"):
        ClockBump(start_of(1970))
