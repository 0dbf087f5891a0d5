"""Puts the same questions to kvctl and the console, on both servers, and compares the answers."""

from __future__ import annotations

import json
import re
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from threading import Event

import pytest

from console.cluster_api import member_metrics
from console.cluster_api.client_pool import clients
from console.domain.byte_text import show
from console.models import Cluster
from console.monitoring.sampler import sampler
from kvserver.admin.health import log_progress
from kvserver.client import Client
from tests.console.support import shapes
from tests.console.support.pages import revisions, texts
from tests.console.support.previews import ask, listed
from tests.support.members.clusters import CALM, running_cluster
from tests.support.members.servers import ETCD, KEYDECK, ServerProcess, wait_until
from tests.support.programs.tools import system_program
from tests.support.tiers import require_root
from tests.tools.cli.calling import Result, call

pytestmark = [pytest.mark.integration, pytest.mark.also_on_etcd]


@pytest.fixture
def tolerate_slow_disks() -> None:
    """Replaces the fixture of conftest.py, so that the real limits apply."""


def kvctl(server: ServerProcess, *arguments: str) -> Result:
    return call(f"--endpoints={server.client_url}", "--command-timeout=60s", *arguments)


def next_second() -> str:
    """Wait for the next whole second, which is the precision of the records, and return it."""
    second = int(time.time()) + 1
    wait_until(lambda: time.time() > second, 60, "the next second")
    return datetime.fromtimestamp(second, UTC).isoformat(timespec="milliseconds")


def test_value_at_a_time_is_the_same(as_viewer, server, store, prefix) -> None:
    store.put(prefix, b"before")
    at = next_second()
    store.put(prefix, b"after")
    printed = kvctl(server, "get", show(prefix), "--at", at, "--print-value-only")
    page = as_viewer.get("/c/one/key", {"key": show(prefix), "rev": at}, follow=True)
    if server.is_keydeck:
        assert printed.out.split() == texts(page, "#value pre") == ["before"]
    else:  # etcd records no times, and the console has no samples yet
        assert printed.code != 0 and page.status_code == 400


def test_changes_in_a_range_are_the_same(as_editor, server, store, prefix) -> None:
    first = store.put_all({prefix + name: b"1" for name in (b"changed", b"gone", b"same")})
    written = [first, store.put(prefix + b"changed", b"2"), store.delete(prefix + b"gone")]
    store.put(b"/elsewhere", b"")
    written += [store.put(prefix + name, b"1") for name in (b"new", b"same")]

    lines = kvctl(server, "history", "--prefix", show(prefix), "--limit=7").out.splitlines()
    printed = list(dict.fromkeys(int(line.split()[0]) for line in lines))
    page = as_editor.get("/c/one/history", {"prefix": show(prefix)})
    assert printed == revisions(page.text) == written[::-1]

    diff = kvctl(server, "diff", show(prefix), f"--from-rev={first}").out
    names = set(re.findall(rf"{show(prefix)}(\w+)", diff))
    preview = ask(as_editor, "restore_keys", prefix=prefix, revision=first, deletes="on")
    assert names == set(listed(preview, prefix)) == {"changed", "gone", "new"}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (shapes.deployment(3), shapes.deployment(5)),
        (b'{"password":"hunter2"}', b'{"password":"hunter3"}'),
        (b'{"run":"PGPASSWORD=hunter2 wal-g"}', b'{"run":"PGPASSWORD=hunter2 true"}'),
    ],
    ids=["object", "password", "command"],
)
def test_masked_summary_is_the_same(as_viewer, server, store, prefix, before, after) -> None:
    first = store.put(prefix, before)
    store.put(prefix, after)
    page = as_viewer.get("/c/one/history", {"prefix": show(prefix)})
    summary = texts(page, ".what-changed")[0]
    history = kvctl(server, "history", show(prefix)).out
    diff = kvctl(server, "diff", show(prefix), f"--from-rev={first}").out
    assert diff.splitlines()[2:] == [summary]
    assert history.splitlines()[0].endswith(summary)
    assert "hunter" not in page.text + history + diff


@contextmanager
def delayed_log(server: ServerProcess, directory: Path, delay: str) -> Iterator[None]:
    """Delay each flush of the member's WAL, which is below `directory`."""
    logs = [f"--trace-path={path}" for path in directory.rglob("*.wal")]
    attach = ["--follow-forks", f"--attach={server.pid}", "--output=/dev/null"]
    inject = ["--trace=fdatasync,pwritev2", f"--inject=fdatasync,pwritev2:delay_enter={delay}"]
    with subprocess.Popen([system_program("strace"), *attach, *logs, *inject]) as tracer:
        try:
            yield
        finally:
            tracer.kill()


@contextmanager
def steady_writes(client: Client) -> Iterator[None]:
    def write() -> None:
        while not done.wait(0.2):
            client.with_options(timeout_seconds=60).put("key", "value")

    done = Event()
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            done.set()
        writer.result()


@pytest.mark.system("on-call")
@pytest.mark.parametrize(
    ("kind", "delay", "finding"),
    [
        (ETCD, "80ms", "slow-fsync"),
        (KEYDECK, "80ms", "slow-fsync"),
        (ETCD, "300s", "member-behind"),
        (KEYDECK, "300s", "member-errors"),
    ],
)
def test_slow_or_hung_disk_is_found_by_both(
    db, tmp_path, monkeypatch, kind, delay, finding
) -> None:
    def console_finds_it() -> bool:
        health = sampler.poll(cluster).health
        return any(one.id == finding and follower.name in one.summary for one in health.problems)

    def doctor_finds_it() -> bool:
        findings = json.loads(kvctl(leader, "doctor", "-w", "json").out)
        return any(one["id"] == finding and follower.name in one["finding"] for one in findings)

    require_root("attaching strace")
    monkeypatch.setattr(log_progress, "STUCK_SECONDS", 2)
    monkeypatch.setattr(member_metrics, "INTERVAL_SECONDS", 1)
    with running_cluster(kind, tmp_path, 3, CALM) as servers, ExitStack() as stack:
        stack.callback(clients.close)
        connected = [stack.enter_context(server.client()) for server in servers]
        statuses = [client.status() for client in connected]
        index = [status.header.member_id for status in statuses].index(statuses[0].leader)
        leader = servers[index]
        follower = servers[index - 1]
        cluster = Cluster.objects.create(slug="one", name="one", endpoints=leader.client_url)
        stack.enter_context(steady_writes(connected[index]))
        stack.enter_context(delayed_log(follower, tmp_path, delay))
        wait_until(console_finds_it, 60, f"the console reports {finding}", poll_seconds=1)
        wait_until(doctor_finds_it, 60, f"doctor reports {finding}")
