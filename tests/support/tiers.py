"""Divides the tests into three tiers, by their cost and by what they need. A pytest plugin.

A test without a marker belongs to `make test`. `pytest.mark.integration` and
`pytest.mark.system(PART)` move a module, a test or a parameter to a higher tier; of several
markers, the highest counts. `--tier` chooses the tests that run. No test is ever skipped: one that
lacks a program fails, and so does one that asks for a program that its tier doesn't have.
"""

from __future__ import annotations

import faulthandler
import os
import re
from collections.abc import Iterable, Iterator
from enum import IntEnum
from pathlib import Path
from typing import NoReturn

import pytest


class Tier(IntEnum):
    FAST = 1
    INTEGRATION = 2
    SYSTEM = 3


SECONDS_MAX = {Tier.FAST: 180, Tier.INTEGRATION: 400, Tier.SYSTEM: 2400}
"""The time limit of a test, including its fixtures. Only a test that hangs should reach it."""
PARTS = {
    "kubernetes": "the image, the chart and the operator on a real node, and the API server",
    "old-etcd": "etcd 3.4 to 3.6, takeovers, and etcd's dump tools",
    "release": "`make dist`, its files, and installations from a checkout",
    "chaos": "faults in clusters of real processes under load, and etcd's robustness suite",
    "planted-bugs": "bugs that the simulator and the models must find, and the Spin model of Raft",
    "host": "namespaces, mounts, files of other users, nginx, PostgreSQL, Patroni and Dex",
    "first-year": "the production guide, from `init` to the loss of all machines, under systemd",
    "on-call": "the alert rules, and a drill of faults with Prometheus, on Keydeck and on etcd",
    "guides": "the examples of the documentation",
    "console": "accessibility, less common flows in Chromium, and the pages' tests against etcd",
    "bench": "one short run of the benchmark",
}
"""The parts of the system tier."""
DIRECTORIES = {
    "tests/compat/": pytest.mark.integration,
    "tests/console/browser/": pytest.mark.integration,
    "tests/e2e/": pytest.mark.integration,
    "tests/e2e/chaos/": pytest.mark.system("chaos"),
    "tests/on_call/": pytest.mark.system("on-call"),
    "tests/kubernetes_node/": pytest.mark.system("kubernetes"),
}
"""Markers for all tests in a directory."""
HIGHER_MODULE = re.compile(rb"^pytestmark = \[?pytest\.mark\.(integration|system)", re.MULTILINE)
STDERR = pytest.StashKey[int]()
"""A file descriptor for standard error that pytest doesn't capture."""

_running: list[Tier] = []
"""The tier of the test that is running, if any."""


def sampled(cases: Iterable[object], fast_count: int = 1) -> list[object]:
    """Return the parameters of a long sweep. The first `fast_count` cases run in the fast tier, and
    the others in the integration tier. A tuple has the values of several arguments."""
    parameters: list[object] = []
    for number, case in enumerate(cases):
        values = case if isinstance(case, tuple) else (case,)
        marks = [] if number < fast_count else [pytest.mark.integration]
        parameters.append(pytest.param(*values, marks=marks))
    return parameters


def require_tier(tier: Tier, what: str) -> None:
    """Fail the running test if it belongs to a lower tier, even though this machine has `what`."""
    if _running and _running[0] < tier:
        pytest.fail(f"needs {what}, and therefore the marker `{tier.name.lower()}`")


def missing(what: str, remedy: str) -> NoReturn:
    """Fail the running test, or end a program such as the benchmark. `remedy` says how to get
    `what`."""
    reason = f"needs {what}: {remedy}"
    if not _running:
        raise SystemExit(reason)
    pytest.fail(reason, pytrace=False)


def require_root(purpose: str) -> None:
    require_tier(Tier.SYSTEM, "root")
    if os.geteuid() != 0:
        missing(f"root for {purpose}", "run `make test-system` as root on a disposable machine")


def tier_of(item: pytest.Item) -> Tier:
    if item.get_closest_marker("system"):
        return Tier.SYSTEM
    return Tier.INTEGRATION if item.get_closest_marker("integration") else Tier.FAST


def _names(item: pytest.Item) -> set[str]:
    """The values of `--tier` that select a test. It is in only one part, the closest marker's."""
    names = {"all", tier_of(item).name.lower()}
    if marker := item.get_closest_marker("system"):
        [part] = marker.args
        if part not in PARTS:
            raise pytest.UsageError(f"{item.nodeid}: the system tier has no part {part!r}")
        names.add(part)
    return names


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        default="fast",
        choices=[*(tier.name.lower() for tier in Tier), *PARTS, "all"],
        help="the tier to run, or a part of the system tier (default: fast)",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.stash[STDERR] = os.dup(2)
    config.addinivalue_line("markers", "integration: runs in `make test-integration`")
    config.addinivalue_line("markers", "system(part): runs in `make test-system`")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Don't import the directories and modules of higher tiers into every worker of the fast
    tier."""
    if config.getoption("tier") != "fast":
        return None
    if collection_path.match("test_*.py"):
        return bool(HIGHER_MODULE.search(collection_path.read_bytes())) or None
    return collection_path in [config.rootpath / directory for directory in DIRECTORIES] or None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    chosen, others = [], []
    for item in items:
        for directory, marker in DIRECTORIES.items():
            if item.nodeid.startswith(directory):
                item.add_marker(marker)
        item.add_marker(pytest.mark.timeout(SECONDS_MAX[tier_of(item)]))
        (chosen if config.getoption("tier") in _names(item) else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = chosen


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """The time limit raises an exception, once. If a test survives that, as it does in Hypothesis,
    which runs a failed example again, the process prints its stacks and exits."""
    seconds_max = 2 * SECONDS_MAX[tier_of(item)]
    if not item.config.getoption("usepdb"):
        faulthandler.dump_traceback_later(seconds_max, exit=True, file=item.config.stash[STDERR])
    _running.append(tier_of(item))
    try:
        return (yield)
    finally:
        _running.clear()
        faulthandler.cancel_dump_traceback_later()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int) -> None:
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        tier = terminalreporter.config.getoption("tier")
        terminalreporter.line(f"No selected test is in the tier `{tier}`. Try --tier=all.")
