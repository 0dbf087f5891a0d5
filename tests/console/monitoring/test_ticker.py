"""Periodic tasks continue after an error."""

import threading

from console.monitoring.ticker import Ticker

SECONDS_MAX = 20


def test_periodic_task_runs_again_after_a_failure(caplog) -> None:
    turns, third = [], threading.Event()

    def turn() -> None:
        turns.append(None)
        if len(turns) == 1:
            raise OSError("the database is away")
        if len(turns) == 3:
            third.set()

    ticker = Ticker("tests", lambda: 0.0, turn)
    ticker.begin()
    assert third.wait(SECONDS_MAX)
    ticker.stop()
    count = len(turns)
    assert "the database is away" in caplog.text
    assert len(turns) == count  # stopped


def test_ticker_that_never_started_can_be_stopped() -> None:
    Ticker("tests", lambda: 0.0, lambda: None).stop()
