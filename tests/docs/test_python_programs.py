"""The complete Python programs of the documentation work while members are killed."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from kvserver.client import Client, OutcomeUnknown, Unavailable
from kvserver.testing import Cluster, running_cluster
from kvserver.testing.ports import free_port
from tests.support.members.servers import wait_until
from tests.support.programs.etcd_binaries import REPOSITORY

pytestmark = pytest.mark.system("guides")

SECONDS_MAX = 120.0
"""A timeout that only a hanging test reaches."""
PAGE = (REPOSITORY / "docs/python-examples.md").read_text()
PROGRAMS = dict(re.findall(r"(?ms)^```python\n# (\w+\.py)\n(.*?)^```", PAGE))

Start = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster() as cluster:
        yield cluster


@pytest.fixture
def etcd(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints, timeout_seconds=SECONDS_MAX) as client:
        yield client


@pytest.fixture
def start(cluster: Cluster, tmp_path: Path) -> Iterator[Start]:
    """Starts Python with some arguments, in a directory with the programs."""
    for name, code in PROGRAMS.items():
        (tmp_path / name).write_text(code)
    variables = os.environ | {"ETCD_ENDPOINTS": ",".join(cluster.endpoints)}

    def kill(process: subprocess.Popen[bytes]) -> None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def run(*arguments: str) -> subprocess.Popen[bytes]:
        with (tmp_path / "errors").open("ab") as errors:
            command = [sys.executable, *arguments]
            process = subprocess.Popen(
                command, cwd=tmp_path, env=variables, stderr=errors, process_group=0
            )
        stack.callback(kill, process)
        return process

    with ExitStack() as stack:
        yield run


def eventually(condition: Callable[[], object], what: str) -> None:
    def holds() -> bool:
        with suppress(Unavailable, OutcomeUnknown, OSError):
            return bool(condition())
        return False

    wait_until(holds, SECONDS_MAX, what)


def kill_each_member(cluster: Cluster, check: Callable[[], object] = lambda: None) -> None:
    for member in cluster.members:
        member.kill()
        check()
        member.start()


def test_service_stays_registered_until_it_ends(cluster, etcd: Client, start: Start) -> None:
    def lease() -> int:
        return found.lease if (found := etcd.get("services/web-1")) else 0

    service = start("register.py", "web-1", "10.0.0.7:8080")
    eventually(lease, "it registers")
    kill_each_member(cluster, lambda: eventually(lease, "it is registered"))
    etcd.revoke_lease(revoked := lease())
    eventually(lambda: lease() not in (0, revoked), "it registers again")
    service.terminate()
    assert (service.wait(SECONDS_MAX), lease()) == (0, 0)


def test_leaders_take_over_and_never_overlap(cluster, etcd: Client, start: Start) -> None:
    def wait_for_run(is_expected: Callable[[bytes], bool] = bool) -> None:
        eventually(etcd.revision, "the cluster responds")
        since = etcd.revision()

        def has_run() -> bool:
            last = etcd.get("scheduler/last-run")
            return bool(last and last.mod_revision > since and is_expected(last.value.split()[0]))

        eventually(has_run, "a leader runs the job")

    with etcd.watch("scheduler/last-run") as runs:
        hosts = {name.encode(): start("leader.py", name) for name in "ab"}
        wait_for_run()
        kill_each_member(cluster, wait_for_run)
        first = etcd.leader("elections/scheduler")
        hosts[first.value].send_signal(signal.SIGSTOP)
        etcd.revoke_lease(first.lease)
        wait_for_run(lambda host: host != first.value)
        hosts.pop(first.value).send_signal(signal.SIGCONT)
        hosts.popitem()[1].terminate()
        wait_for_run(lambda host: host == first.value)
        tokens = [int(event.kv.value.split()[1]) for event in iter(lambda: runs.get(0), None)]
    assert tokens == sorted(tokens) and len(set(tokens)) >= 2


def test_configuration_follows_changes_and_a_missed_compaction(
    cluster: Cluster, etcd: Client, start: Start, tmp_path: Path
) -> None:
    def greeting() -> bytes:
        with urllib.request.urlopen(f"http://{address}/", timeout=SECONDS_MAX) as response:
            return response.read()

    def change() -> None:
        value = os.urandom(4).hex().encode()
        eventually(lambda: etcd.put("config/greeting", value), "the put succeeds")
        eventually(lambda: {greeting() for _ in range(20)} == {value}, "all workers have it")

    address = f"127.0.0.1:{free_port()}"
    flags = "--workers=2", "--preload", "--timeout=0", f"--bind={address}"
    server = start("-m", "gunicorn", *flags, "web:application")
    change()
    kill_each_member(cluster, change)
    os.killpg(server.pid, signal.SIGSTOP)
    kill_each_member(cluster)  # so that no event waits in a connection
    eventually(lambda: etcd.delete("config/greeting"), "the key is deleted")
    etcd.compact([etcd.put("other", "") for _ in range(2)][-1].header.revision, physical=True)
    os.killpg(server.pid, signal.SIGCONT)
    eventually(lambda: {greeting() for _ in range(20)} == {b"Hello"}, "all workers read again")
    assert "compacted" in (tmp_path / "errors").read_text()
    change()


def test_programs_pass_the_type_checker(start: Start) -> None:
    assert set(PROGRAMS) == {"register.py", "leader.py", "cache.py", "web.py"}
    assert start("-m", "mypy", "--strict", "--follow-imports=silent", *PROGRAMS).wait() == 0
