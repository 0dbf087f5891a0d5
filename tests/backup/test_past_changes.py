"""`kvctl log`, `blame`, `history` and `undelete` with --backup, against real members."""

from __future__ import annotations

import json
import random
import shutil
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from kvserver.backup import Source, open_target
from kvserver.client import Client, Delete, Put
from tests.backup.helpers import SECONDS_MAX, backing_up, client_of, wait_restorable
from tests.support.members.clusters import cluster_of, running_cluster
from tests.support.members.servers import (
    ETCD,
    KEYDECK,
    KEYDECK_COMMAND,
    ServerProcess,
    program,
    wait_until,
)
from tests.support.programs.s3 import WRITER, running_s3, variables
from tests.tools.cli.calling import Result, call

pytestmark = pytest.mark.integration

KEYS = [b"/a/1", b"/a/10", b'/a/"\n', b"/a/\xff", b"/b/\xc3\xa4", b"/b/password", b"c"]


@pytest.fixture
def server(tmp_path: Path) -> Iterator[ServerProcess]:
    with running_cluster(KEYDECK, tmp_path) as [one]:
        yield one


@pytest.fixture
def client(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", server.client_url)
    monkeypatch.setenv("ETCDCTL_COMMAND_TIMEOUT", "60s")
    with client_of(server) as client:
        yield client


@pytest.fixture
def url(tmp_path: Path) -> str:
    return str(tmp_path / "backup")


def done(*arguments: str) -> Result:
    result = call(*arguments)
    assert result.code == 0, result
    return result


def logged(url: str, *arguments: str) -> list[dict]:
    return json.loads(done("log", "--limit=0", "-w=json", f"--backup={url}", *arguments).out)


def write_randomly(client: Client, rng: random.Random, count: int) -> None:
    for _ in range(count):
        first, second = rng.sample(KEYS, 2)
        value = json.dumps({"size": rng.randrange(4), "token": rng.random()})
        match rng.randrange(8):
            case 0:
                client.delete(first)
            case 1:
                client.delete(first[:2], prefix=True)
            case 2:
                client.txn([], [Put(first, value), rng.choice([Put(second, ""), Delete(second)])])
            case _:
                client.put(first, value)
        time.sleep(rng.random() / 25)  # spreads the writes over several files and seconds


@pytest.mark.parametrize("seed", range(2))
def test_backup_prints_what_the_cluster_printed_before_the_compaction(
    server: ServerProcess, client: Client, url: str, seed: int
) -> None:
    rng = random.Random(seed)
    with backing_up(client, open_target(url), index_seconds=0.5):
        write_randomly(client, rng, 50)
    write_randomly(client, rng, 20)  # the next runner catches up with these
    with backing_up(client, open_target(url), index_seconds=0.5):
        write_randomly(client, rng, 50)
    times = sorted({row["time"] for row in logged(url)})
    since, until = sorted(rng.sample(times, 2))
    queries = [
        ["log"],
        ["log", "--limit=0", "--prefix=/a/", "-w=json"],
        ["log", "--limit=0", f"--since={since}"],
        ["log", "--limit=7", f"--until={until}"],
        ["log", "--limit=0", f"--since={since}", f"--until={until}"],
        ["log", "--until=2026-01-01"],
        ["history", "", "--prefix", "-w=json"],
        ["history", "/a/1", "/b/p", "--limit=9"],
        ["blame", "/b/", "--prefix", "--limit=3"],
        *([name, key] for name in ("blame", "history") for key in ("/a/1", '/a/"\n', "/b/ä")),
        ["history", "/b/password"],
    ]
    expected = [done(*query).out for query in queries]
    assert sum(map(bool, expected)) == len(queries) - 1
    client.compact(client.revision())
    assert "add --backup" in done("log").err and "add --backup" in done("history", "c").err
    server.kill()
    for query, text in zip(queries, expected, strict=True):
        assert done(*query, f"--backup={url}").out == text, query


def test_undelete_restores_from_the_backup_what_it_would_have_from_the_cluster(
    client: Client, url: str
) -> None:
    client.put("/a/only-in-the-snapshot", "old")
    with backing_up(client, open_target(url), index_seconds=0.3):
        write_randomly(client, random.Random(1), 30)
        client.delete("/", prefix=True)
        client.put("c", "later")
    preview = call("undelete", "/", "--prefix", stdin=b"n\n").out
    listed = preview[: preview.index("Restore ")]
    assert "only-in-the-snapshot" in preview and preview.count("\n") > 3
    client.compact(client.revision())
    assert "add --backup" in call("undelete", "/", "--prefix").err
    assert call("undelete", "/", "--prefix", f"--backup={url}").out == listed
    done("undelete", "/a/only-in-the-snapshot", f"--backup={url}", "--yes")
    assert [kv.value for kv in client.range("/", "0").kvs] == [b"old"]


def test_undelete_prefers_a_deletion_after_the_end_of_the_backup(client: Client, url: str) -> None:
    with backing_up(client, open_target(url)):
        client.put("k", "stale")
        client.delete("k")
        client.put("again", "stale")
        client.delete("again")
        client.put("again", "newer")
    client.delete("again")
    client.put("k", "last")
    client.compact(client.revision())
    client.delete("k")
    assert '"last"' in done("undelete", "k", f"--backup={url}").out
    result = call("undelete", "again", f"--backup={url}")
    assert result.code == 1 and "the backup ends before that" in result.err
    assert f"kvctl get again --backup {url} --rev 6" in result.err


def assert_undelete_needs_consent(client: Client, key: str, *options: str) -> None:
    reason = "may be outdated"
    refused = call("undelete", key, *options, stdin=b"y\n")
    assert refused.code == 1 and reason in refused.err and "add --yes" in refused.err
    with patch("os.isatty", return_value=True):
        assert "Restore 1 key? [y/N]" in call("undelete", key, *options, stdin=b"\n").out
    assert not client.range(key).kvs
    assert reason in done("undelete", key, *options, "--yes").err
    assert client.range(key).kvs


def test_undelete_asks_before_it_writes_a_value_from_the_backup(client: Client, url: str) -> None:
    with backing_up(client, open_target(url)):
        for key in "abc":
            client.put(key, "old")
            client.delete(key)
    client.compact(client.revision())
    client.put("b", "newer")
    assert_undelete_needs_consent(client, "a", f"--backup={url}")
    client.delete("b")
    client.compact(client.revision())
    assert_undelete_needs_consent(client, "b", f"--backup={url}")
    with patch("os.isatty", return_value=True):
        assert "restored 1 key" in call("undelete", "c", f"--backup={url}", stdin=b"y\n").out


def test_undelete_names_a_gap_and_how_to_read_before_it(client: Client, url: str) -> None:
    for number in range(10):
        client.put(f"kept/{number}", "")  # the gap would otherwise begin a new timeline
    with backing_up(client, open_target(url)):
        client.put("before", "old")
        client.delete("before")
        end = client.put("during", "precious").header.revision
    client.delete("during")
    client.put("other", "")
    client.put("other", "")
    client.compact(client.revision())
    with backing_up(client, open_target(url)):
        client.put("after", "v")
        client.delete("after")
    client.compact(client.revision())
    assert f"revisions {end + 1} to" in call("undelete", "before", f"--backup={url}").err
    command = call("undelete", "during", f"--backup={url}").err.splitlines()[-1].split()
    assert command[-2:] == ["--rev", str(end)] and "precious" in done(*command[1:]).out
    assert "kvctl get" not in call("undelete", "other", f"--backup={url}").err


def test_undelete_prefers_the_cluster_to_the_backup_of_another_history(
    client: Client, url: str, tmp_path: Path
) -> None:
    (tmp_path / "other").mkdir()
    with (
        running_cluster(KEYDECK, tmp_path / "other") as [server],
        client_of(server) as other,
        backing_up(other, open_target(url)),
    ):
        for key in ("only-there", "both"):
            other.put(key, "foreign")
            other.delete(key)
    client.put("both", "own")
    client.delete("both")
    assert "outdated" not in done("undelete", "both", f"--backup={url}").err
    assert client.range("both").kvs[0].value == b"own"
    assert_undelete_needs_consent(client, "only-there", f"--backup={url}")


def test_control_characters_in_an_account_are_escaped_except_in_json(client: Client) -> None:
    for account in ("Jürgen (ops)", "a\nb\x1b[31m"):
        client.with_options(account=account).put("k", "v")
    for command in (["blame", "k"], ["log"]):
        newer, older = done(*command).out.splitlines()
        assert "a\\nb\\x1b[31m" in newer and "Jürgen (ops)" in older
    assert "a\nb\x1b[31m" in json.loads(done("log", "-w=json").out)[0]["user"]


def test_version_from_before_the_backup_is_shown_like_one_from_before_a_compaction(
    client: Client, url: str
) -> None:
    client.put("k", "first")
    client.put("k", "second")
    with backing_up(client, open_target(url)):
        client.put("k", "third")
    result = done("history", "k", f"--backup={url}")
    assert result.out.splitlines() == done("history", "k").out.splitlines()[:2]
    assert "changes begin after revision 3" in result.err


def test_changes_outlive_their_index_and_the_next_runner_rebuilds_it(
    client: Client, url: str
) -> None:
    with backing_up(client, open_target(url)):
        client.put("k", "v")
    [row] = logged(url)
    shutil.rmtree(Path(url, "index"))
    result = done("blame", "k", f"--backup={url}")
    assert result.out.startswith("2 ") and "index doesn't cover it" in result.err
    with backing_up(client, open_target(url)):
        wait_until(lambda: logged(url) == [row], SECONDS_MAX, "the author is stored again")


def test_expired_lease_is_given_as_the_reason(client: Client, url: str) -> None:
    with backing_up(client, open_target(url)):
        client.put("k", "v", lease=client.grant_lease(1).ID)
        wait_until(lambda: not client.range("k").kvs, SECONDS_MAX, "the lease expires")
    assert "for 1 revision: a lease expired\n" in done("blame", "k", f"--backup={url}").err


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("log --timeline=1", "--timeline needs --backup"),
        ("undelete k --timeline=1", "--timeline needs --backup"),
        ("history k --backup=", "--backup is empty"),
        ("blame k --backup=/missing", "there is no backup in /missing"),
        ("log --until=soon", "is not a time"),
        ("log --since=1h --until=2h", "--until must be later than --since"),
    ],
)
def test_wrong_options_are_refused_without_a_cluster(arguments: str, error: str) -> None:
    result = call(*arguments.split())
    assert result.code != 0 and error in result.err


@pytest.mark.parametrize("restarts_backup", [False, True])
def test_address_is_added_when_the_member_that_received_the_write_returns(
    tmp_path: Path, url: str, restarts_backup: bool
) -> None:
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 3) as cluster:
        leader, [follower, _] = cluster.roles()
        follower.put(b"before", b"the backup")
        with client_of(leader.process) as client:
            with backing_up(client, open_target(url)):
                follower.put(b"k", b"v")
                follower.process.terminate()
            [row] = logged(url)
            assert (row["request"], row["address"]) == ("Put", "") and row["time"]
            assert f"{follower.process.name} didn't answer" in done("log", f"--backup={url}").err
            if restarts_backup:
                follower.process.start()
            with backing_up(client, open_target(url), index_seconds=0.2) as runner:
                client.put("later", "v")
                wait_restorable(runner)
                if not restarts_backup:
                    wait_until(lambda: logged(url)[0]["address"], SECONDS_MAX, "the index goes on")
                    follower.process.start()
                wait_until(lambda: logged(url)[1]["address"], SECONDS_MAX, "the address is added")
    assert "No client" not in done("log", f"--backup={url}").err


def test_member_that_lacks_a_revision_has_not_answered(client: Client, server) -> None:
    revision = client.put("k", "v").header.revision
    assert not Source(client).authors(range(revision, revision + 1)).unanswered
    assert Source(client).authors(range(revision, revision + 2)).unanswered == {server.name}


class OneRevisionBehind(Source):
    """A member that always lacks the newest revision that it was asked for, as with a slow disk."""

    newest = 0

    def _responding_members(self):
        voters, responding = super()._responding_members()
        return voters, {
            name: member._replace(revision=self.newest - 1) for name, member in responding.items()
        }

    def authors(self, revisions: range):
        self.newest = max(self.newest, revisions[-1])
        found = super().authors(revisions)
        applied = min(found.applied.values())
        records = {number: one for number, one in found.by_revision.items() if number <= applied}
        return replace(found, by_revision=records)


def test_member_that_always_lags_is_asked_again(client: Client, server, url: str) -> None:
    def is_unanswered() -> bool:
        return f"{server.name} didn't answer" in call("blame", "k", f"--backup={url}").err

    with backing_up(OneRevisionBehind(client), open_target(url), index_seconds=0.2):
        client.put("k", "v")
        wait_until(is_unanswered, SECONDS_MAX, "the change is indexed")
        client.put("later", "v")
        wait_until(lambda: logged(url)[-1]["address"], SECONDS_MAX, "the address is added")


def test_authors_are_stored_in_a_bucket(client: Client, tmp_path: Path, monkeypatch) -> None:
    for name, value in variables(WRITER).items():
        monkeypatch.setenv(name, value)
    (tmp_path / "s3").mkdir()
    with running_s3(tmp_path / "s3") as s3:
        with backing_up(client, open_target(s3.url("one")), index_seconds=0.3):
            write_randomly(client, random.Random(0), 30)
        for query in (["log", "--limit=0"], ["history", "/", "--prefix"]):
            assert done(*query, f"--backup={s3.url('one')}").out == done(*query).out != ""


def test_backup_of_etcd_has_keys_and_times_and_says_why_it_has_no_authors(
    tmp_path: Path, url: str
) -> None:
    with (
        cluster_of(tmp_path, program(ETCD)) as cluster,
        client_of(cluster[0].process) as client,
        backing_up(client, open_target(url)),
    ):
        client.put("k", "v")
    [row] = logged(url, "--since=1h")
    assert row["time"] and not row["address"]
    assert "runs etcd, which records no authors" in done("log", f"--backup={url}").err
