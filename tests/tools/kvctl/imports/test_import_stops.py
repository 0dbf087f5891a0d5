"""`kvctl import` and `undelete` get past failures in their middle, or say how to finish."""

from __future__ import annotations

import json
import shlex
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvserver.admin.batches import OPS_MAX
from kvserver.client import CallFailed, Client, Put
from kvserver.errors import Code
from tests.support.members.clusters import cluster_of, running_cluster
from tests.support.members.servers import KEYDECK, kinds, program
from tests.tools.cli.calling import Result, call

pytestmark = pytest.mark.integration

NEW = {f"/app/new/{number:03}": "v" for number in range(OPS_MAX)}
OLD = [f"/app/old/{number:03}" for number in range(OPS_MAX + 10)]
"""The import writes NEW in its first transaction, and deletes OLD in the second and third."""


@pytest.fixture
def client(server) -> Iterator[Client]:
    with server.client() as client:
        client.delete("/", prefix=True)
        for keys in (OLD[:OPS_MAX], OLD[OPS_MAX:]):
            client.txn(then=[Put(key, "v") for key in keys])
        yield client


@pytest.fixture
def replace_all(kvctl, tmp_path: Path) -> Callable[..., Result]:
    path = tmp_path / "my keys.json"
    path.write_text(json.dumps(NEW))
    words = ("import", str(path), "--prune=/app/", f"--expect-deletions={len(OLD)}", "-y")
    return lambda *options: kvctl(*words, *options)


@pytest.fixture
def at_writes(monkeypatch) -> Callable[..., None]:
    """A function that lets `action(send)` handle the guarded transactions with these numbers."""

    def install(numbers: range, action: Callable[..., object]) -> None:
        txn = Client.txn
        sent = []

        def intercepted(client: Client, *parts: object, **named: object) -> object:
            sent.extend(parts[:1])
            if parts and len(sent) in numbers:
                return action(lambda: txn(client, *parts))
            return txn(client, *parts, **named)

        monkeypatch.setattr(Client, "txn", intercepted)

    return install


def contents(client: Client) -> dict[str, str]:
    return {kv.key.decode(): kv.value.decode() for kv in client.iterate(b"/")}


def lose_request(send: Callable[[], object]) -> None:
    text = "etcdserver: request timed out"
    raise CallFailed(Code.UNAVAILABLE, text, "", was_sent=True, is_write=True)


def lose_response(send: Callable[[], object]) -> None:
    send()
    lose_request(send)


def advised_commands(result: Result) -> list[list[str]]:
    lines = result.err.splitlines()
    return [shlex.split(line)[1:] for line in lines if line.startswith("  kvctl ")]


@pytest.mark.parametrize("number", [1, 2, 3])
@pytest.mark.parametrize("failure", [lose_request, lose_response])
def test_import_continues_after_a_lost_message(client, replace_all, at_writes, failure, number):
    revision = client.revision()
    at_writes(range(number, number + 1), failure)
    assert replace_all().code == 0
    assert contents(client) == NEW and client.revision() == revision + 3


@pytest.mark.parametrize("failure", [lose_request, lose_response])
def test_lasting_failure_names_a_command_for_each_outcome(client, replace_all, at_writes, failure):
    at_writes(range(2, 6), failure)
    stopped = replace_all()
    assert "128 of 266 keys were written, and possibly 128 more" in stopped.err
    first, second = advised_commands(stopped)
    assert call(*first).code == 0 or call(*second).code == 0
    assert contents(client) == NEW


def test_conflict_names_the_command_that_finishes(client, replace_all, at_writes) -> None:
    at_writes(range(3, 4), lambda send: client.put(OLD[-1], "edited") and send())
    stopped = replace_all("--user=ci:hunter2")
    assert "256 of 266 keys were written." in stopped.err and "hunter2" not in stopped.err
    assert contents(client)[OLD[-1]] == "edited"
    [command] = advised_commands(stopped)
    assert call(*command, "--password=hunter2").code == 0 and contents(client) == NEW


def test_conflict_after_a_repeated_transaction_leaves_no_doubt(client, replace_all, at_writes):
    at_writes(range(1, 2), lose_response)  # the second write repeats the first
    at_writes(range(3, 4), lambda send: client.put(OLD[0], "edited") and send())
    stopped = replace_all()
    assert "128 of 266 keys were written." in stopped.err
    [command] = advised_commands(stopped)
    assert call(*command).code == 0 and contents(client) == NEW


def test_retry_does_not_overwrite_another_client(client, replace_all, at_writes) -> None:
    at_writes(range(1, 2), lambda send: client.put("/app/new/000", "theirs") and lose_request(send))
    assert "another client" in replace_all().err
    assert contents(client) == dict.fromkeys(OLD, "v") | {"/app/new/000": "theirs"}


def test_confirmed_records_are_restored_while_a_program_adds_more(
    client, kvctl, at_writes, tmp_path: Path
) -> None:
    path = tmp_path / "orders.ndjson"
    client.txn(then=[Put(f"/orders/{number}", "paid") for number in range(3)])
    assert kvctl("export", "/orders/", "-o", str(path)).code == 0
    client.delete("/orders/1")
    numbers = iter(range(3, 10))
    at_writes(range(1, 10), lambda send: client.put(f"/orders/{next(numbers)}", "new") and send())
    # Until the user confirms that these are records, the folder is guarded as a list.
    assert "another client" in kvctl("import", str(path), "-y").err
    assert "looks like a list" in kvctl("import", str(path), "-y").err
    assert client.get("/orders/1") is None
    assert kvctl("import", str(path), "-y", "--expect-deletions=0").code == 0
    assert [kv.value for kv in client.iterate("/orders/")] == [b"paid"] * 3 + [b"new"] * 2


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_stops_after_the_current_transaction(client, replace_all, at_writes, number) -> None:
    at_writes(range(2, 3), lambda send: signal.raise_signal(number) or send())
    handler = signal.signal(number, signal.SIG_DFL)
    try:
        stopped = replace_all()
    finally:
        signal.signal(number, handler)
    assert stopped.code == 128 + number and "256 of 266 keys were written." in stopped.err
    [command] = advised_commands(stopped)
    assert call(*command).code == 0 and contents(client) == NEW


def test_stopped_undelete_names_the_command_that_finishes(client, kvctl, at_writes) -> None:
    revision = client.delete("/app/", prefix=True).header.revision
    at_writes(range(2, 3), lambda send: client.put(OLD[-1], "theirs") and send())
    stopped = kvctl("undelete", "--prefix", "/app/", f"--since-rev={revision}", "-y")
    assert "128 of 138 keys were written." in stopped.err
    [command] = advised_commands(stopped)
    assert call(*command).code == 0
    assert contents(client) == dict.fromkeys(OLD, "v") | {OLD[-1]: "theirs"}


def test_import_continues_when_the_leader_dies(tmp_path: Path, at_writes) -> None:
    keys = {f"/k{number}": "v" for number in range(3 * OPS_MAX)}
    with cluster_of(tmp_path, *[program(KEYDECK)] * 3) as cluster:
        leader, followers = cluster.roles()
        at_writes(range(2, 3), lambda send: (leader.process.kill(), send())[1])
        endpoints = f"--endpoints={followers[0].process.client_url}"
        result = call(endpoints, "import", "-y", stdin=json.dumps(keys).encode())
        assert result.code == 0, result
        with followers[0].process.client() as client:
            assert contents(client) == keys


@pytest.mark.parametrize("kind", kinds())
def test_members_with_lower_limits_get_smaller_transactions(kind, tmp_path: Path) -> None:
    keys = {f"/k{number:03}": "v" * (40_000 if number < 13 else 1) for number in range(100)}
    flags = ["--max-request-bytes=100000", "--max-txn-ops=16"]
    with running_cluster(kind, tmp_path, flags=flags) as [one], one.client() as client:
        words = (f"--endpoints={one.client_url}", "--command-timeout=60s")
        result = call(*words, "import", "-y", stdin=json.dumps(keys).encode())
        assert "written in parts" in result.out and contents(client) == keys
        client.delete("/k", prefix=True)
        assert call(*words, "undelete", "--prefix", "/k", "-y").code == 0
        assert contents(client) == keys
        result = call(*words, "import", "-y", stdin=json.dumps({"/big": "v" * 200_000}).encode())
        assert "The key /big doesn't fit" in result.err and "0 of 1 keys" in result.err


@pytest.mark.parametrize("ops_max", [7, OPS_MAX])
def test_each_router_is_written_in_one_transaction(tmp_path: Path, ops_max: int) -> None:
    router = {"rule": "a", "service": "b", "middlewares": ["auth", "c", "d"]}
    data = json.dumps({f"/routers/r{number}": router for number in range(60)}).encode()
    flags = [f"--max-txn-ops={ops_max}"]
    with running_cluster(KEYDECK, tmp_path, flags=flags) as [one], one.client() as client:
        assert call(f"--endpoints={one.client_url}", "import", "-y", stdin=data).code == 0
        keys = list(client.iterate(b"/"))
    assert len(keys) == 300
    assert len({(kv.key.split(b"/")[2], kv.mod_revision) for kv in keys}) == 60
