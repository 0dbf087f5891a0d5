"""Reports the CPU time of each tier, and the tests that belong in a higher tier. A pytest plugin.

The time includes the programs that tests start, such as members and Chromium. Unlike the duration
of a run, it hardly depends on the machine's load or on the number of workers.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.tiers import Tier, tier_of

TEST_SECONDS_MAX = {Tier.FAST: 1.0, Tier.INTEGRATION: 60.0}
"""A test that needs more CPU time is named in the report."""
TIER_SECONDS_MAX = {Tier.FAST: 400, Tier.INTEGRATION: 8000}
"""With more CPU time, two cores need over four minutes for `make test`, or 90 for `.ci/run`."""
MAIN_USES = "tests/console/test_main_uses.py"
"""These tests stay in the fast tier, so that it starts real programs."""
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


def cpu_seconds() -> float:
    """Return the CPU time of this process and of its descendants, including those that have ended.
    Without Linux's /proc, a child counts only once it has ended."""
    return sum(os.times()[:4]) + _descendants_ticks(os.getpid()) / TICKS_PER_SECOND


def _descendants_ticks(pid: int | str) -> int:
    ticks = 0
    for child in _read(f"/proc/{pid}/task/{pid}/children").split():
        fields = _read(f"/proc/{child}/stat").rpartition(")")[2].split()
        ticks += sum(map(int, fields[11:15])) + _descendants_ticks(child)
    return ticks


def _read(path: str) -> str:
    try:
        return Path(path).read_bytes().decode(errors="replace")
    except OSError:  # the process has ended
        return ""


class Meter:
    """Adds the CPU time to the last report of each test, in the process that runs the tests."""

    def __init__(self) -> None:
        self._reported_seconds = 0.0
        self._shared_until_seconds = 0.0
        """The time until here isn't the test's own: collecting, and fixtures that tests share."""

    def pytest_collection_finish(self) -> None:
        self._shared_until_seconds = cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef) -> Iterator[None]:
        try:
            return (yield)
        finally:
            if fixturedef.scope != "function":
                self._shared_until_seconds = cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Iterator[None]:
        report = yield
        if report.when == "teardown":
            now = cpu_seconds()
            report.tier = tier_of(item).value
            report.cpu_seconds = now - self._reported_seconds
            report.own_cpu_seconds = now - self._shared_until_seconds
            self._reported_seconds = self._shared_until_seconds = now
        return report


class Summary:
    """Adds up the reports of all workers."""

    def __init__(self) -> None:
        self._tier_seconds: Counter[Tier] = Counter()
        self._too_slow: Counter[tuple[Tier, str]] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when != "teardown":
            return
        tier = Tier(report.tier)
        self._tier_seconds[tier] += report.cpu_seconds
        may_move = tier in TEST_SECONDS_MAX and not report.nodeid.startswith(MAIN_USES)
        if may_move and report.own_cpu_seconds > TEST_SECONDS_MAX[tier]:
            self._too_slow[tier, report.nodeid] = report.own_cpu_seconds

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section("CPU time")
        for tier, seconds in sorted(self._tier_seconds.items()):
            budget = f" of {TIER_SECONDS_MAX[tier]} s" if tier in TIER_SECONDS_MAX else ""
            terminalreporter.line(f"{tier.name.lower()} tier: {seconds:.0f} s{budget}")
        for (tier, test), seconds in self._too_slow.most_common():
            higher = Tier(tier + 1).name.lower()
            terminalreporter.line(f"{seconds:.1f} s, consider the {higher} tier: {test}")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Meter())
    config.pluginmanager.register(Summary())
