"""How the benchmarks measure and judge the waits of ordinary clients."""

from __future__ import annotations

from threading import Event

import pytest

from bench.clients import repeating
from bench.hostile import Outcome, is_acceptable


def test_error_of_a_repeated_call_ends_the_benchmark() -> None:
    with pytest.raises(ZeroDivisionError), repeating(lambda: 1 / 0):
        pass


def test_call_that_outlasts_the_block_is_measured() -> None:
    began = Event()
    with repeating(lambda: (began.set(), Event().wait(0.2))) as latencies:
        assert began.wait(60)
    assert latencies


def test_hostile_benchmark_fails_after_an_election_or_a_much_longer_wait_than_etcds() -> None:
    assert is_acceptable(Outcome(0.4, 0), Outcome(0.1, 0))
    assert is_acceptable(Outcome(0.09, 0), Outcome(0.001, 0))
    assert not is_acceptable(Outcome(0.6, 0), Outcome(0.1, 0))
    assert not is_acceptable(Outcome(0.01, 1), Outcome(0.1, 0))
