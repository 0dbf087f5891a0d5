"""Series, charts and the alert rules on them, without a server or a database
(spec/observability.md §2.8)."""

from __future__ import annotations

import pytest

from console.domain.charts.series import (
    GROWTH_WINDOW_SECONDS,
    Line,
    SlotSample,
    TimeSpan,
    answering,
    by_member,
    check_growth,
    free_percent,
    max_over_members,
    predicted,
    rate,
    runs,
    write_rate,
)
from kvserver.limits import REVISIONS_PER_SECOND

MIB = 1024 * 1024
SPAN = TimeSpan(0, 600, 60)


def sample(second: int, member: str = "a", **figures) -> SlotSample:
    values = {
        "is_up": True,
        "db_size_bytes": 100,
        "db_in_use_bytes": 50,
        "db_quota_bytes": 0,
        "revision": 1,
        "applied_lag": 0,
        "round_trip_ms": 1.0,
        **figures,
    }
    return SlotSample(second, member, member.upper(), **values)


def values(line: Line) -> list[float | None]:
    return [value for _, value in line.points]


def test_unresponsive_member_causes_a_gap_in_the_chart() -> None:
    rows = [sample(0), sample(60, is_up=False), sample(120, "b", revision=9)]
    a, b = by_member(rows, TimeSpan(0, 180, 60), lambda item: item.revision)
    assert (a.name, values(a)) == ("A", [1, None, None])
    assert (b.name, values(b)) == ("B", [None, None, 9])
    worst = max_over_members("x", rows, TimeSpan(0, 180, 60), lambda item: item.revision)
    assert values(worst) == [1, None, 9]


def test_removed_member_without_a_value_has_no_line() -> None:
    rows = [sample(0, "removed", is_up=False), sample(60, "idle"), sample(60, "busy", fsync_ms=1)]
    assert [line.name for line in by_member(rows, SPAN, lambda row: row.fsync_ms)] == [
        "BUSY",
        "IDLE",
    ]


def test_endpoint_that_has_never_responded_has_no_line() -> None:
    rows = [sample(0, "", is_up=False)]
    assert by_member(rows, SPAN, lambda row: row.fsync_ms) == []


def test_growth_rate_is_averaged_over_missing_samples_and_never_negative() -> None:
    line = Line("r", ((0, 10.0), (10, 20.0), (20, None), (30, 60.0), (40, 5.0), (50, 5.0)))
    assert values(rate(line, 10)) == [None, 1.0, None, 2.0, None, 0.0]


def test_restore_a_minute_after_another_is_not_counted_as_writes() -> None:
    assert write_rate(60 * REVISIONS_PER_SECOND, 20) is None


def test_revisions_that_a_restore_skips_are_not_counted_as_writes() -> None:
    line = Line("revisions", ((0, 500), (10, 1_000_000_400), (20, 1_000_000_420)))
    assert values(rate(line, 10)) == [None, None, 2.0]


def test_adjacent_slots_are_joined_into_periods() -> None:
    assert runs([(40, 10), (0, 20), (20, 10)]) == [(0, 30), (40, 50)]


def test_database_growth_is_extrapolated_linearly() -> None:
    points = tuple((second, 100.0 + second) for second in range(0, GROWTH_WINDOW_SECONDS, 600))
    newest = points[-1][0]
    assert predicted(Line("x", points), 1000) == pytest.approx(100 + newest + 1000)
    assert predicted(Line("x", points[:2]), 1000) is None
    assert predicted(Line("x", ()), 1000) is None


def test_growth_towards_the_quota_is_reported() -> None:
    slots = range(0, GROWTH_WINDOW_SECONDS, 600)
    growing = Line("size", tuple((second, 1000 + second) for second in slots))
    assert [finding.id for finding in check_growth(growing, 20_000)] == ["database-growing"]
    assert not list(check_growth(Line("size", tuple((second, 1000) for second in slots)), 20_000))


def test_member_that_missed_a_poll_is_not_counted_as_responding() -> None:
    span = TimeSpan(0, 60, 30)
    rows = [
        sample(0, "a"),
        sample(0, "b", was_down=True),
        sample(30, "a", is_up=False, was_down=True),
    ]
    assert answering("answer", rows, span).points == ((0, 1), (30, 0))


def test_unused_fraction_of_the_database_file_is_computed() -> None:
    assert free_percent(sample(0, db_size_bytes=200, db_in_use_bytes=50)) == 75
    assert free_percent(sample(0, db_size_bytes=0, db_in_use_bytes=0)) == 0
