"""Series, charts and the alert rules on them, without a server or a database
(spec/observability.md §2.8)."""

from __future__ import annotations

import pytest

from console.domain.charts.geometry import HEIGHT, WIDTH, draw, path_of, scale, time_ticks
from console.domain.charts.series import (
    GROWTH_WINDOW_SECONDS,
    Line,
    SlotSample,
    Span,
    answering,
    by_member,
    free_percent,
    over_members,
    predicted,
    rate,
    trend_findings,
)

MIB = 1024 * 1024
SPAN = Span(0, 600, 60)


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
    a, b = by_member(rows, Span(0, 180, 60), lambda item: item.revision)
    assert (a.name, values(a)) == ("A", [1, None, None])
    assert (b.name, values(b)) == ("B", [None, None, 9])
    worst = over_members("x", rows, Span(0, 180, 60), lambda item: item.revision)
    assert values(worst) == [1, None, 9] and worst.newest == 9


def test_growth_rate_is_averaged_over_missing_samples_and_never_negative() -> None:
    line = Line("r", ((0, 10.0), (10, 20.0), (20, None), (30, 60.0), (40, 5.0), (50, 5.0)))
    assert values(rate(line, 10)) == [None, 1.0, None, 2.0, None, 0.0]


def test_chart_line_is_split_at_gaps_and_shows_single_points() -> None:
    span = Span(0, 60, 10)
    path = path_of([(0, 1.0), (10, 2.0), (20, None), (30, 3.0)], span, lambda v: v)
    assert path == f"M0 1L{WIDTH / 6:g} 2M{WIDTH / 2:g} 3L{WIDTH / 2 + 1:g} 3"
    assert path_of([(0, None)], span, lambda v: v) == ""


@pytest.mark.parametrize(
    ("top", "is_binary", "step", "end"),
    [
        (1.0, False, 0.5, 1.0),
        (7.3, False, 2.0, 8.0),
        (100.0, False, 50.0, 100.0),
        (0.04, False, 0.01, 0.04),
        (3 * MIB, True, 1 * MIB, 3 * MIB),
        (2048 * MIB, True, 512 * MIB, 2048 * MIB),
    ],
)
def test_chart_axes_have_round_steps(top: float, is_binary: bool, step: float, end: float) -> None:
    found_step, found_end = scale(top, is_binary=is_binary)
    assert found_end >= top and round(found_end / found_step, 6) == int(found_end / found_step)
    assert 1 <= found_end / found_step <= 5
    if not is_binary:
        assert (found_step, found_end) == pytest.approx((step, end))


def test_threshold_far_above_the_values_is_not_drawn() -> None:
    line = Line("db", tuple((slot, 10.0) for slot in SPAN.slots))
    near = draw("t", [line], SPAN, str, [(20.0, "near"), (1000.0, "far")])
    assert [item.text for item in near.thresholds] == ["near"]
    assert 0 <= near.thresholds[0].y < HEIGHT
    assert near.lines[0].newest == "10.0"
    assert len(near.rows) <= 12 and near.rows[0][0] == 540


def test_chart_without_values_is_marked_as_empty() -> None:
    assert draw("t", [Line("x", ((0, None),))], Span(0, 60, 60), str).is_empty
    assert draw("t", [], SPAN, str).is_empty


def test_time_axis_has_a_few_ticks_at_round_times() -> None:
    for length in (3600, 6 * 3600, 86400, 7 * 86400, 90 * 86400):
        span = Span(1_000_020, 1_000_020 + length, 60)
        ticks = time_ticks(span)
        assert 2 <= len(ticks) <= 8
        assert all(span.first <= tick < span.until and tick % 600 == 0 for tick in ticks)


def test_database_growth_is_extrapolated_linearly() -> None:
    points = tuple((second, 100.0 + second) for second in range(0, GROWTH_WINDOW_SECONDS, 600))
    newest = points[-1][0]
    assert predicted(Line("x", points), 1000) == pytest.approx(100 + newest + 1000)
    assert predicted(Line("x", points[:2]), 1000) is None
    assert predicted(Line("x", ()), 1000) is None


def trends(size: Line, change_ages: list[int]) -> list[str]:
    return [finding.id for finding in trend_findings(size, 20_000, change_ages)]


def test_four_leader_changes_within_15_minutes_are_reported() -> None:
    assert trends(Line("size", ()), [10, 20, 30, 40]) == ["leader-changes"]
    assert trends(Line("size", ()), [10, 20, 30, 1000]) == []


def test_growth_towards_the_quota_is_reported() -> None:
    slots = range(0, GROWTH_WINDOW_SECONDS, 600)
    growing = Line("size", tuple((second, 1000 + second) for second in slots))
    assert trends(growing, []) == ["database-growing"]
    assert trends(Line("size", tuple((second, 1000) for second in slots)), []) == []


def test_member_that_missed_a_poll_is_not_counted_as_responding() -> None:
    span = Span(0, 60, 30)
    rows = [
        sample(0, "a"),
        sample(0, "b", was_down=True),
        sample(30, "a", is_up=False, was_down=True),
    ]
    assert answering("answer", rows, span).points == ((0, 1), (30, 0))


def test_unused_fraction_of_the_database_file_is_computed() -> None:
    assert free_percent(sample(0, db_size_bytes=200, db_in_use_bytes=50)) == 75
    assert free_percent(sample(0, db_size_bytes=0, db_in_use_bytes=0)) == 0
