"""The soak test's verdict on 40 minutes of samples, ten seconds apart."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.support.soak.growth import COUNTS, TOLERANCES, growing

MEMORY, LATENCY = "anonymous memory (MB)", "p99 latency (ms)"


def verdict(measure: str, value_at: Callable[[int], float], judged=tuple(TOLERANCES)) -> list[str]:
    samples = [{(measure, "m0"): 50, (measure, "m1"): value_at(n)} for n in range(240)]
    return growing(samples, judged)


def test_leak_is_named() -> None:
    assert verdict("descriptors", lambda n: 40 + n // 20) == [
        "descriptors of m1 grows from 43 to 51"
    ]


@pytest.mark.integration
@pytest.mark.parametrize("period", [7, 30, 36, 41, 50, 60, 80])
@pytest.mark.parametrize("height", [100, 300])
def test_sawtooth_grows_only_with_a_leak(period: int, height: int) -> None:
    for phase in range(period):

        def sawtooth(n: int, phase: int = phase) -> float:
            return 100 + height * ((n + phase) % period) / period

        assert not verdict(MEMORY, sawtooth)
        assert verdict(MEMORY, lambda n: sawtooth(n) + n / 5)


def test_late_spikes_are_not_growth() -> None:
    assert not verdict(LATENCY, lambda n: 900 if n > 160 and n % 2 else 10)
    assert verdict(LATENCY, lambda n: 10 + n / 5)


def test_file_that_regains_its_size_after_a_defragmentation_does_not_grow() -> None:
    assert not verdict("database (MB)", lambda n: 200 if n < 20 else min(200, 4 * n))


def test_only_the_given_measures_are_judged() -> None:
    assert not verdict(MEMORY, lambda n: n, COUNTS)
