"""Settings for all tests: signal handling, Hypothesis profiles, markers and the order of tests.

A shell starts background jobs with SIGINT ignored, `nohup` with SIGHUP ignored, and the programs
that such a job starts inherit that: etcdctl would not end where a test interrupts it.

Hypothesis generates the same examples in every run, without deadlines. With
`--hypothesis-profile=random` each run gets new examples.

Servers and tests run the sources. With KEYDECK_COMPILED=servers, servers run compiled modules if
there are any. With KEYDECK_COMPILED=1 the tests do too; those that replace parts of them fail then.
"""

import gc
import os
import signal
import sys
from collections import Counter
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

from kvserver.platform.compiled import use_compiled_modules

if os.environ.setdefault("KEYDECK_COMPILED", "0") == "1":
    use_compiled_modules()
pytest.register_assert_rewrite("tests.compat", "tests.e2e", "tests.kubernetes_node")
gc.disable()  # until the tests are collected, which then takes a third less time
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)

HOWEVER_SLOW = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("same", HOWEVER_SLOW, derandomize=True)
settings.register_profile("random", HOWEVER_SLOW, derandomize=False)
settings.load_profile("same")

PROCESS_FIXTURES = {
    "rpc_client",
    "chromium",
    "keydeck",
    "keydeck_cluster",
    "make_member",
    "member",
    "server",
    "start_etcd",
    "start_subject",
    "twins",
}
PROCESS_DIRECTORIES = ("tests/compat/", "tests/e2e/", "tests/kubernetes_node/")
"""Directories whose tests get the marker `processes`, as do the users of the fixtures above. Other
tests that start a process must be marked explicitly."""
ALONE_DIRECTORIES = ("tests/bench/", "tests/e2e/chaos/")
"""Directories whose tests get the marker `alone` if they start processes."""
LONGEST_FIRST = (
    "tests/e2e/test_release.py",
    "tests/compat/test_takeover.py",
    "tests/docs/test_pages.py",
    "tests/e2e/test_installation.py",
    "tests/console/browser/test_accessibility.py",
    "tests/compat/test_etcdctl.py",
    "tests/console/browser/test_keyboard_data.py",
    "tests/console/browser/test_keyboard_operations.py",
    "tests/compat/test_differential.py",
    "tests/console/serving/test_serve.py",
    "tests/e2e/test_cluster.py",
    "tests/console/domain/users/test_permissions_against_servers.py",
    "tests/console/browser/test_users.py",
    "tests/compat/test_etcdctl_auth.py",
    "tests/console/browser/test_maintenance_three_members.py",
)
"""The slowest test files, which run first. A file runs in one worker, so starting them late would
leave the other workers idle."""
PROCESS_EVENTS = {
    "os.exec",
    "os.fork",
    "os.forkpty",
    "os.posix_spawn",
    "os.system",
    "subprocess.Popen",
}


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> Iterator[None]:
    for item in items:
        fixtures = getattr(item, "fixturenames", ())
        if item.nodeid.startswith(PROCESS_DIRECTORIES) or PROCESS_FIXTURES.intersection(fixtures):
            item.add_marker("processes")
        starts_processes = item.get_closest_marker("processes") is not None
        if starts_processes and item.nodeid.startswith(ALONE_DIRECTORIES):
            item.add_marker("alone")
        if item.nodeid.startswith("tests/kubernetes_node/"):
            item.add_marker("node")
    yield  # the markers select tests, and pytest-django sorts them
    items.sort(key=_place)


def pytest_collection_finish() -> None:
    gc.freeze()
    gc.enable()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List what the skipped tests need, and how to get it."""
    skipped = terminalreporter.stats.get("skipped", [])
    reasons = Counter(report.longrepr[2].removeprefix("Skipped: ") for report in skipped)
    if reasons:
        terminalreporter.section("skipped tests", yellow=True)
    for reason, count in reasons.most_common():
        terminalreporter.line(f"{count:5} {reason}")


def _place(item: pytest.Item) -> int:
    file = item.nodeid.partition("::")[0]
    return LONGEST_FIRST.index(file) if file in LONGEST_FIRST else len(LONGEST_FIRST)


class ProcessGuard:
    """Fails tests that start a process but have no marker `processes`."""

    def __init__(self) -> None:
        self.allows = True
        sys.addaudithook(self.check)

    def check(self, event: str, arguments: tuple[object, ...]) -> None:
        if not self.allows and event in PROCESS_EVENTS:
            pytest.fail(f"needs the marker `processes`: {event} {arguments[:2]}")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Iterator[None]:
        self.allows = item.get_closest_marker("processes") is not None
        try:
            return (yield)
        finally:
            self.allows = True


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(ProcessGuard())
