"""A member's load and latencies between readings of its metrics."""

from __future__ import annotations

import pytest

from kvserver.admin.health.activity import Activity, activity_between, sustained_p99_seconds
from kvserver.admin.health.metrics import CPU, REQUEST_TIMES, REQUESTS, STARTED, Metrics


def reading(count: int, started: int = 1) -> Metrics:
    return Metrics.parse(
        f'{REQUESTS}{{grpc_type="unary",grpc_code="OK"}} {90 * count}\n'
        f'{REQUESTS}{{grpc_type="unary",grpc_code="Unavailable"}} {10 * count}\n'
        f'{REQUESTS}{{grpc_type="bidi_stream",grpc_code="Canceled"}} {count}\n'
        f"{CPU} {count}\n{STARTED} {started}\n"
    )


def test_activity_has_rates_of_unary_calls_and_no_unreported_values() -> None:
    assert activity_between(reading(1), reading(4), 10) == Activity(30, 3, 30, None, None, {})


def test_activity_across_a_restart_is_unknown() -> None:
    assert activity_between(reading(1), reading(4, started=2), 10) is None


@pytest.mark.parametrize(
    ("observed", "sustained"),
    [([9, 9], None), ([0.001, 9, 9], 0.001), ([1, 8, None, 9, 9], 8), ([9, 9, 9, 0.016], 0.016)],
)
def test_sustained_latency_is_the_lowest_of_the_last_three(observed, sustained) -> None:
    intervals = [Activity(0, 0, 0, 0, 0, {"fsync": each} if each else {}) for each in observed]
    assert sustained_p99_seconds(intervals).get("fsync") == sustained


@pytest.mark.parametrize(("name", "label"), REQUEST_TIMES.items())
def test_reads_and_writes_have_separate_latencies(name: str, label: str) -> None:
    lines = [
        f'{name}_bucket{{{label}="{operation}",le="{bound}"}} {int(seconds <= bound)}\n'
        for operation, seconds in {"Range": 1, "Put": 2, "Defragment": 3}.items()
        for bound in (1, 2, 3, float("inf"))
    ]
    activity = activity_between(Metrics(()), Metrics.parse("".join(lines)), 10)
    assert activity.read_p99_seconds == pytest.approx(0.99)
    assert activity.write_p99_seconds == pytest.approx(1.99)
