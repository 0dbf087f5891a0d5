"""`kvctl blame`, `log` and `--at`: who changed what, and what it looked like then."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from kvserver.client import Client, ClientConfig, Endpoint
from kvserver.client.concurrency import Claim, Session
from tests.cli.conftest import Result, call
from tests.support.servers import KEYDECK, Server, running
from tests.support.servers_proc import wait_until

pytestmark = pytest.mark.processes

Run = Callable[..., Result]
Done = Callable[..., str]


def moment() -> str:
    """A time after all writes so far and before all later ones, which are recorded in whole
    seconds."""
    time.sleep(1.1)
    text = time.strftime("%Y-%m-%d %H:%M:%S")
    time.sleep(1.1)
    return text


def test_author_of_each_change_is_shown(done: Done) -> None:
    done("put", "blame/a", "1")
    done("del", "blame/a")
    deleted, put = json.loads(done("blame", "blame/a", "-w", "json"))
    assert (put["request"], put["type"]) == ("Put", "PUT")
    assert (deleted["request"], deleted["type"]) == ("DeleteRange", "DELETE")
    assert put["address"].startswith("127.0.0.1:")
    assert put["time"] <= time.strftime("%Y-%m-%d %H:%M:%S")
    lines = done("blame", "blame/a").splitlines()
    assert lines[0].endswith("deleted blame/a") and "127.0.0.1:" in lines[1]


def test_log_lists_changes_of_a_time(done: Done) -> None:
    done("put", "log/old", "1")
    between = moment()
    done("put", "log/new", "1")
    for since, keys in (
        ("", ["log/new", "log/old"]),
        ("1h", ["log/new", "log/old"]),
        (between, ["log/new"]),
    ):
        lines = done("log", "--prefix=log/", f"--since={since}").splitlines()
        assert [line.split()[-1] for line in lines] == keys, since


def test_compacted_revision_is_refused(tmp_path: Path) -> None:
    with running(KEYDECK, tmp_path) as [server]:

        def run(*arguments: str) -> Result:
            return call(f"--endpoints={server.client_url}", *arguments)

        for value in ("old", "kept", "new"):
            run("put", "a", value)
        run("compact", "3", "--physical")
        assert run("get", "a", "--rev=3").out == "a\nkept\n"
        for command in ("get a --rev=2", "diff a --from-rev=2", "export a --rev=2"):
            result = run(*command.split())
            assert result.code == 1 and "has been compacted" in result.err, command


def test_keys_are_read_as_they_were(kvctl: Run, done: Done) -> None:
    done("put", "at/a", "old")
    between = moment()
    done("put", "at/a", "new")
    assert done("get", "at/a", f"--at={between}") == "at/a\nold\n"
    assert done("get", "at/a", "--at=0 seconds ago") == "at/a\nnew\n"
    assert "-old\n+new" in done("diff", "at/", f"--at={between}")
    assert '"value": "old"' in done("export", "at/", f"--at={between}")
    before = kvctl("get", "at/a", "--at=2001-01-01")
    assert before.code == 1 and "don't go back" in before.err
    nonsense = kvctl("get", "at/a", "--at=whenever")
    assert nonsense.code != 0 and "is not a time" in nonsense.err


def test_holder_of_a_lock_and_who_waits_are_shown(server: Server, done: Done) -> None:
    with closing(Client(ClientConfig((Endpoint.parse(server.client_url),)))) as client:
        sessions = [Session(client, 60) for _ in range(2)]
        claims = [Claim(session, b"locks/a", b"") for session in sessions]
        claims[0].wait()
        waiting = Thread(target=claims[1].wait)
        waiting.start()
        try:

            def found() -> list[dict[str, Any]]:
                return json.loads(done("locks", "-w", "json"))

            wait_until(lambda: len(found()[0]["waiting"]) == 1, 60, "the second one waits")
            [lock] = found()
            assert lock["holder"]["lease"] == f"{sessions[0].lease:x}"
            assert 0 < lock["holder"]["remaining_seconds"] <= 60
            assert "held by lease" in done("locks", "locks/")
            assert done("locks", "other/") == ""
        finally:
            claims[0].withdraw()
            waiting.join()
            claims[1].withdraw()
            for session in sessions:
                session.close()
