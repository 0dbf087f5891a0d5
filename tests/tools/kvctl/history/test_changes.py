"""`kvctl blame`, `log` and `locks`, and reads of past revisions."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvserver.client import AsyncClient, Client
from kvserver.testing import running_member
from tests.support.members.clusters import cluster_of, running_cluster
from tests.support.members.servers import KEYDECK, KEYDECK_COMMAND, ServerProcess, wait_until
from tests.tools.cli.calling import Result, call

pytestmark = pytest.mark.integration

Run = Callable[..., Result]
Done = Callable[..., str]


def blame(member: ServerProcess) -> list[dict[str, Any]]:
    """Return the changes of the key `k`, the newest first."""
    flags = (f"--endpoints={member.endpoint}", "--command-timeout=60s")
    return json.loads(call(*flags, "blame", "k", "-w", "json").out)


@pytest.mark.parametrize("command", ["get a", "diff a", "export a"])
def test_empty_backup_option_is_refused(kvctl: Run, command: str) -> None:
    assert "--backup is empty" in kvctl(*command.split(), "--backup=").err


def put_with_time(done: Done, value: str, after: str = "") -> dict[str, Any]:
    """Write the key `timed` until a write has a recorded time later than `after`. Return that
    change. A slow write has no time."""
    changes = []

    def is_recorded() -> bool:
        done("put", "timed", value)
        changes.extend(json.loads(done("blame", "timed", "--limit=1", "-w", "json")))
        return bool(changes[-1]["time"] > after)

    wait_until(lambda: time.strftime("%Y-%m-%d %H:%M:%S") > after, 60, "the next second begins")
    wait_until(is_recorded, 60, "a write has a time")
    return dict(changes[-1])


def test_time_selects_a_revision_and_names_it(kvctl: Run, done: Done) -> None:
    old = put_with_time(done, "old")
    new = put_with_time(done, "new", after=old["time"])
    at = f"--at={new['time']}"
    result = kvctl("get", "timed", at)
    assert result.out == "timed\nold\n"
    assert f"revision {old['revision']}, written at {old['time']}" in result.err
    assert done("get", "timed", "--at=now") == "timed\nnew\n"
    assert "old" in done("export", "timed", at) and "old" in done("diff", "timed", at)
    assert "not both" in kvctl("get", "timed", at, "--rev=2").err

    result = kvctl("log", f"--since={new['time']}", "-w", "json")
    assert new in json.loads(result.out) and old not in json.loads(result.out)
    assert f"revision {new['revision']}, written at {new['time']}" in result.err
    assert old in json.loads(done("log", "--since=1h", "-w", "json"))


def test_time_without_records_is_refused_by_get_and_hides_nothing_from_log() -> None:
    with running_member(flags=["--author-log-bytes=0"]) as member:
        flags = (f"--endpoints={member.endpoint}", "--command-timeout=60s")
        call(*flags, "put", "a", "1")
        result = call(*flags, "get", "a", "--at=now")
        assert result.code == 1 and "no reliable record of a change before" in result.err
        result = call(*flags, "log", "--since=1h")
        assert result.out.startswith("2 ") and "2 has a missing or uncertain time" in result.err


def test_blame_shows_the_author_of_each_change(done: Done) -> None:
    done("put", "blame/a", "1")
    done("del", "blame/a")
    deleted, put = json.loads(done("blame", "blame/a", "-w", "json"))
    assert (put["request"], put["type"]) == ("Put", "PUT")
    assert (deleted["request"], deleted["type"]) == ("DeleteRange", "DELETE")
    assert put["address"].startswith("127.0.0.1:")
    assert put["time"] <= time.strftime("%Y-%m-%d %H:%M:%S")
    lines = done("blame", "blame/a").splitlines()
    assert lines[0].endswith("deleted blame/a") and "127.0.0.1:" in lines[1]


def test_read_of_compacted_revision_fails(tmp_path: Path) -> None:
    with running_cluster(KEYDECK, tmp_path) as [server]:

        def run(*arguments: str) -> Result:
            return call(f"--endpoints={server.client_url}", *arguments)

        for value in ("old", "kept", "new"):
            run("put", "a", value)
        run("compact", "3", "--physical")
        assert run("get", "a", "--rev=3").out == "a\nkept\n"
        for command in ("get a --rev=2", "diff a --from-rev=2", "export a --rev=2"):
            result = run(*command.split())
            assert result.code == 1 and "has been compacted" in result.err, command


@pytest.mark.parametrize("option", ["--at=now", "--backup=/missing", "--timeline=1"])
def test_transaction_refuses_to_read_at_a_time_or_from_a_backup(kvctl: Run, option: str) -> None:
    assert "can't use --at" in kvctl("txn", stdin=f"\nget a {option}\n\n\n").err
    assert kvctl("txn", stdin="\nget a\nput b v\ndel c\n\n\n").out.startswith("SUCCESS")


def test_log_says_what_it_leaves_out(kvctl: Run, done: Done) -> None:
    for value in "abc":
        revision = json.loads(done("put", "left/a", value, "-w", "json"))["header"]["revision"]
    for prefix in ("left/", ""):
        result = kvctl("log", f"--prefix={prefix}", "--limit=2")
        assert [int(line.split()[0]) for line in result.out.splitlines()] == [
            revision,
            revision - 1,
        ]
        assert "Older changes" in result.err
    done("compaction", str(revision))
    assert f"up to revision {revision} are compacted" in kvctl("log", "--prefix=left/").err


@pytest.mark.parametrize("size", [1, 2])
def test_records_of_another_cluster_at_an_advertised_url_are_ignored(
    server: ServerProcess, done: Done, tmp_path: Path, size: int
) -> None:
    """Through a tunnel, an advertised URL such as localhost:2379 may lead to another cluster."""
    flags = [f"--advertise-client-urls={server.client_url}"]
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * size, flags=flags) as cluster:
        leader = cluster.leader()
        leader.put(b"k", b"old")
        for _ in range(3):
            done("del", "foreign")
            done("put", "foreign", "v")
        assert [change["request"] for change in blame(leader.process)] == ["Put"]


def test_member_does_not_record_times_for_writes_received_while_catching_up(tmp_path: Path) -> None:
    """Only the lagging member has an author log, as if the others were etcd or unreachable."""
    command = KEYDECK_COMMAND
    silent = [*command, "--author-log-bytes=0"]
    with cluster_of(tmp_path, command, silent, silent) as cluster:
        recording, other = cluster[0], cluster[1]
        recording.put(b"k", b"old")
        recording.process.terminate()
        other.put(b"k", b"new")
        recording.process.start()
        missed, received = blame(recording.process)
        assert missed["time"] == "" and received["address"]


def test_lock_that_is_interrupted_before_its_program_starts_fails(kvctl: Run, monkeypatch) -> None:
    election = AsyncClient.election

    @asynccontextmanager
    async def interrupted(*arguments: Any, **options: Any):
        async with election(*arguments, **options) as held:
            asyncio.current_task().cancel()  # what the signal handler does
            yield held

    async def slow_range(*arguments: Any, **options: Any):
        await asyncio.sleep(0)
        return await read(*arguments, **options)

    read = AsyncClient.range
    monkeypatch.setattr(AsyncClient, "range", slow_range)
    monkeypatch.setattr(AsyncClient, "election", interrupted)
    result = kvctl("lock", "interrupted", "true")
    assert result.code == 1 and result.err.endswith("Error: context canceled\n")


@pytest.mark.parametrize("words", ["lock --ttl=600 taken", "elect taken me"])
@pytest.mark.parametrize("is_lost", [False, True])
def test_holder_that_gets_a_signal_fails_only_if_its_key_was_deleted(
    server: ServerProcess, done: Done, words: str, is_lost: bool
) -> None:
    command = [sys.executable, "-m", "kvserver.tools.kvctl", f"--endpoints={server.client_url}"]
    command += ["--command-timeout=60s", "--dial-timeout=60s", *words.split()]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True) as holder:
        key = holder.stdout.readline().strip()
        if is_lost:
            done("del", key)
        holder.terminate()
        _, errors = holder.communicate(timeout=60)
    assert holder.returncode == (1 if is_lost else 0)
    assert ("session expired" in errors) == is_lost


def test_negative_lease_is_listed_with_its_sign(server: ServerProcess, done: Done) -> None:
    with Client(server.client_url) as client:
        client.grant_lease(600, lease=-77)
        client.put("signed/-4d", "", lease=-77)
    locks, leases = done("locks"), done("lease", "list")
    done("lease", "revoke", "--", "-00000000000004d")
    assert "held by lease -4d" in locks
    assert "-00000000000004d" in leases


def test_holder_of_a_nested_lock_is_not_its_own_waiter(server: ServerProcess, done: Done) -> None:
    with Client(server.client_url) as client, client.lock("outer"), client.lock("outer/inner"):
        assert [lock["waiting"] for lock in json.loads(done("locks", "-w", "json"))] == [[], []]


def test_locks_command_shows_holder_and_waiters(server: ServerProcess, done: Done) -> None:
    def wait_for_lock() -> None:
        with client.lock("locks/a", ttl_seconds=60):
            pass

    with Client(server.client_url) as client, ThreadPoolExecutor() as pool:
        with client.lock("locks/a", ttl_seconds=60) as held:
            waiting = pool.submit(wait_for_lock)

            def found() -> list[dict[str, Any]]:
                return json.loads(done("locks", "-w", "json"))

            wait_until(lambda: len(found()[0]["waiting"]) == 1, 60, "the second one waits")
            [lock] = found()
            assert lock["holder"]["lease"] == f"{held.id:x}"
            assert 0 < lock["holder"]["remaining_seconds"] <= 60
            assert "held by lease" in done("locks", "locks/")
            assert done("locks", "other/") == ""
        waiting.result()
