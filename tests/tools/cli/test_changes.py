"""`kvctl blame`, `log` and `--at`: the authors of changes, and reads at a past time."""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvserver.client import AsyncClient, Client
from kvserver.storage.author_log import ENTRY_BYTES
from tests.support.clusters import cluster_of, running_cluster
from tests.support.servers import KEYDECK, KEYDECK_COMMAND, ServerProcess, wait_until
from tests.tools.cli.calling import Result, call

Run = Callable[..., Result]
Done = Callable[..., str]


def moment() -> str:
    """Return a time after all writes so far and before all later ones. Writes are recorded in whole
    seconds."""
    second = int(time.time()) + 1
    wait_until(lambda: time.time() > second, 60, "the next second has begun")
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(second))


def get_at(member: ServerProcess, at: str) -> str:
    """Run `kvctl get k --at` and return the value or the error."""
    flags = (f"--endpoints={member.endpoint}", "--command-timeout=60s")
    result = call(*flags, "get", "k", "--print-value-only", f"--at={at}")
    return result.err if result.code else result.out.strip()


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


def test_log_command_with_since_lists_only_later_changes(done: Done) -> None:
    done("put", "log/old", "1")
    between = moment()
    done("put", "log/new", "1")
    for since, keys in (
        ((), ["log/new", "log/old"]),
        (("--since=1h",), ["log/new", "log/old"]),
        ((f"--since={between}",), ["log/new"]),
    ):
        lines = done("log", "--prefix=log/", *since).splitlines()
        assert [line.split()[-1] for line in lines] == keys, since


def test_read_at_time_of_compacted_revision_fails(tmp_path: Path) -> None:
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


def test_at_option_reads_keys_as_of_a_past_time(kvctl: Run, done: Done) -> None:
    done("put", "at/a", "old")
    between = moment()
    done("put", "at/a", "new")
    assert done("get", "at/a", f"--at={between}") == "at/a\nold\n"
    assert done("get", "at/a", "--at=0 seconds ago") == "at/a\nnew\n"
    assert "-old\n+new" in done("diff", "at/", f"--at={between}")
    assert '"value": "old"' in done("export", "at/", f"--at={between}")
    before = kvctl("get", "at/a", "--at=2001-01-01 00:00")
    assert before.code == 1 and "don't go back" in before.err
    nonsense = kvctl("get", "at/a", "--at=whenever")
    assert nonsense.code != 0 and "is not a time" in nonsense.err


def test_at_option_excludes_a_write_of_the_same_second(done: Done) -> None:
    done("put", "second/a", "old")
    moment()
    done("put", "second/a", "new")
    written = json.loads(done("blame", "second/a", "-w", "json"))[0]["time"]
    assert done("get", "second/a", f"--at={written}") == "second/a\nold\n"


def test_at_option_refuses_a_fraction_of_a_second(kvctl: Run) -> None:
    assert "whole seconds" in kvctl("get", "a", "--at=2020-01-01T10:00:52.756Z").err


@pytest.mark.parametrize(("since", "words"), [("", "is empty"), ("2999-01-01", "in the future")])
def test_log_refuses_an_empty_or_future_time(kvctl: Run, since: str, words: str) -> None:
    assert words in kvctl("log", f"--since={since}").err


@pytest.mark.parametrize("option", ["--at=now", "--backup=/missing", "--history=1"])
def test_transaction_refuses_to_read_at_a_time_or_from_a_backup(kvctl: Run, option: str) -> None:
    assert "can't use --at" in kvctl("txn", stdin=f"\nget a {option}\n\n\n").err
    assert kvctl("txn", stdin="\nget a\nput b v\ndel c\n\n\n").out.startswith("SUCCESS")


def test_log_says_what_it_leaves_out(kvctl: Run, done: Done) -> None:
    for value in "abc":
        revision = json.loads(done("put", "left/a", value, "-w", "json"))["header"]["revision"]
    assert "2 older changes" in kvctl("log", "--prefix=left/", "--limit=1").err
    done("compaction", str(revision))
    assert f"up to revision {revision} are compacted" in kvctl("log", "--prefix=left/").err


def test_contradicting_clocks_fail_a_lookup_and_hide_no_change(
    kvctl: Run, done: Done, monkeypatch: pytest.MonkeyPatch
) -> None:
    revision = json.loads(done("put", "clocks/a", "v", "-w", "json"))["header"]["revision"]
    bounds = revision, revision - 1
    monkeypatch.setattr("kvserver.tools.kvctl.revision_at.revision_bounds", lambda *_: bounds)
    assert "clocks disagree" in kvctl("get", "clocks/a", "--at=1 second ago").err
    listed = kvctl("log", "--since=1s")
    assert "clocks/a" in listed.out and f"up to revision {revision} may be older" in listed.err


@pytest.mark.parametrize("seconds", [-3600, 3600])
def test_member_whose_clock_differs_is_not_asked_for_a_time(
    kvctl: Run, done: Done, monkeypatch: pytest.MonkeyPatch, seconds: int
) -> None:
    done("put", "clocks/b", "v")
    clock = SimpleNamespace(wall=lambda: time.time() + seconds)
    monkeypatch.setattr("kvserver.admin.changes_service.SystemClock", clock)
    assert "must agree" in kvctl("get", "clocks/b", "--at=1 second ago").err


@pytest.mark.parametrize("command", ["get a", "diff a", "export a"])
def test_at_option_refuses_the_future_and_a_revision(kvctl: Run, command: str) -> None:
    future = kvctl(*command.split(), "--at=2999-01-01 00:00")
    assert future.code != 0 and "is in the future" in future.err
    both = kvctl(*command.split(), "--at=now", "--from-rev=1" if "diff" in command else "--rev=1")
    assert both.code != 0 and "not both" in both.err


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
            done("put", "foreign", "v")
        between = moment()
        leader.put(b"k", b"new")
        assert get_at(leader.process, between) == "old"


def test_get_at_a_past_time_finds_the_last_write_made_before_a_shutdown(tmp_path: Path) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND) as cluster:
        member = cluster[0]
        member.put(b"k", b"old")
        before = moment()
        member.put(b"k", b"new")
        member.process.terminate()
        member.process.start()
        assert get_at(member.process, before) == "old"
        assert get_at(member.process, moment()) == "new"


def test_get_at_a_past_time_fails_if_a_crash_lost_the_record_of_write_times(tmp_path: Path) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND) as cluster:
        member = cluster[0]
        member.put(b"k", b"old")
        assert get_at(member.process, moment()) == "old"
        member.put(b"k", b"new")
        after = moment()
        member.process.kill()
        (log,) = member.process.data_dir.glob("member/authors/*.log")
        os.truncate(log, ENTRY_BYTES)  # as if it had been killed before it wrote the second record
        member.process.start()
        assert "is not known: it is between 2 and 3" in get_at(member.process, after)
        assert get_at(member.process, "now") == "new"
        member.put(b"k", b"newest")
        assert "is not known: it is between 2 and 3" in get_at(member.process, after)


def test_get_at_a_past_time_fails_if_write_times_are_not_recorded(tmp_path: Path) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND, flags=["--author-log-bytes=0"]) as cluster:
        cluster[0].put(b"k", b"v")
        assert "don't go back" in get_at(cluster[0].process, "1 second ago")
        assert get_at(cluster[0].process, "now") == "v"


def test_member_does_not_record_times_for_writes_received_while_catching_up(tmp_path: Path) -> None:
    """Only the lagging member has an author log, as if the others were etcd or unreachable."""
    command = KEYDECK_COMMAND
    silent = [*command, "--author-log-bytes=0"]
    with cluster_of(tmp_path, command, silent, silent) as cluster:
        recording, other = cluster[0], cluster[1]
        recording.put(b"k", b"old")
        recording.process.terminate()
        other.put(b"k", b"new")
        after = moment()
        recording.process.start()
        assert "is not known" in get_at(recording.process, after)
        assert get_at(recording.process, moment()) == "new"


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
    assert (result.code, result.err) == (1, "Error: context canceled\n")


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
