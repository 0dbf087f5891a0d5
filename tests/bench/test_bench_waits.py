"""Runs the benchmarks of how long ordinary clients wait, at a small scale."""

from __future__ import annotations

from threading import Event

import pytest

from bench import hostile, long_operations
from bench.clients import repeating
from bench.hostile import Outcome, is_acceptable
from tests.support.servers import KEYDECK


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


@pytest.mark.processes
def test_hostile_benchmark_runs_an_attack(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hostile, "KEYS", 200)
    [outcome] = hostile.run(KEYDECK, 1, ["keep-alives"], seconds=0.2)
    assert outcome.elections == 0


@pytest.mark.processes
def test_long_operations_are_measured_on_both_servers(capsys: pytest.CaptureFixture[str]) -> None:
    """The benchmark also verifies that the keys were deleted."""
    assert long_operations.main(["--keys=250", "--after-seconds=0"]) == 0
    table = capsys.readouterr().out
    assert "| etcd: Defragment |" in table and "| keydeck: Defragment |" in table
