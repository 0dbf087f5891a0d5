"""The Python and the curl text are equivalent: run as they are shown, they do the thing."""

from __future__ import annotations

import base64
import json
import subprocess
import sys

import pytest

from console.commands.equivalent import Command, calls_of
from console.commands.etcdctl import Etcdctl
from console.domain.keys.txn import danger, none_newer
from kvserver.client.key_ranges import prefix_range
from kvserver.client.txn import Delete, Get, Guard, Put, Txn, unchanged
from tests.console.support.store import Store
from tests.support.servers import ServerProcess
from tests.support.tools import system_program

pytestmark = pytest.mark.also_on_etcd

HOSTILE = [b"plain", b'it\'s "quoted" $HOME `id` \\n', b"\xff\xfe\x00 \n", "größe/日本".encode()]


def run(words: list[str]) -> list[dict]:
    done = subprocess.run(words, capture_output=True, timeout=20, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return [json.loads(line) for line in done.stdout.decode().splitlines() if line]


def by_curl(command: Command) -> list[dict]:
    system_program("curl")
    return run(["bash", "-c", command.curl])


def by_python(command: Command) -> list[dict]:
    text = command.python.replace("print(json.loads(line))", "print(json.dumps(json.loads(line)))")
    return run([sys.executable, "-c", text])


@pytest.fixture
def tool(server: ServerProcess) -> Etcdctl:
    return Etcdctl((server.client_url,))


@pytest.mark.parametrize("means", [by_curl, by_python])
@pytest.mark.parametrize("name", HOSTILE)
def test_equivalent_get_command_finds_the_key(tool, store: Store, prefix, means, name) -> None:
    old = store.put(prefix + name, b"one")
    store.put(prefix + name, name)
    [found] = means(tool.get(prefix + name))
    assert base64.b64decode(found["kvs"][0]["value"]) == name
    [found] = means(tool.get(prefix + name, old, consistency="s"))
    assert base64.b64decode(found["kvs"][0]["value"]) == b"one"
    [listed] = means(tool.list(prefix, 10))
    assert [base64.b64decode(kv["key"]) for kv in listed["kvs"]] == [prefix + name]


@pytest.mark.parametrize("means", [by_curl, by_python])
def test_guarded_writes_write_and_refuse(tool, store: Store, prefix, means) -> None:
    value = b"it's \xff\n"
    assert means(tool.put(prefix, value, base=0))[0]["succeeded"]
    assert store.get(prefix).value == value
    assert not means(tool.put(prefix, b"again", base=0))[0].get("succeeded")
    assert means(tool.delete(prefix, base=store.get(prefix).mod_revision))[0]["succeeded"]
    assert store.get(prefix) is None


@pytest.mark.parametrize("means", [by_curl, by_python])
def test_all_operations_and_compares_have_equivalent_calls(
    tool, store: Store, prefix, means
) -> None:
    lease = store.grant_lease(3600)
    store.put(prefix + b"a", b"v", lease)
    keys = prefix_range(prefix)
    txn = Txn(
        (
            unchanged(prefix + b"a", store.revision()),
            none_newer(keys, store.revision()),
            Guard(prefix + b"a", "lease", "=", lease),
            Guard(prefix + b"a", "value", "=", b"v"),
            Guard(prefix + b"a", "version", ">", 0),
            Guard(prefix + b"a", "create", "!=", 0),
        ),
        (
            Get(keys.start, keys.end, limit=1, keys_only=True),
            Put(prefix + b"a", b"w", keeps_lease=True),
            Put(prefix + b"b", b"x", lease=lease),
            Delete(prefix + b"c", keys.end),
        ),
        (Get(prefix),),
    )
    [answer] = means(tool.txn(txn))
    assert answer["succeeded"]
    assert store.get(prefix + b"a").lease == store.get(prefix + b"b").lease == lease


@pytest.mark.parametrize(
    "words",
    [
        ["lease", "list"],
        ["lease", "grant", "60"],
        ["endpoint", "status", "--cluster", "-w", "table"],
        ["endpoint", "hashkv", "--cluster"],
        ["member", "list"],
        ["alarm", "list"],
        ["user", "list"],
        ["role", "list"],
        ["role", "add", "'it'\\''s'"],
    ],
    ids=" ".join,
)
def test_simple_commands_have_equivalent_gateway_calls(tool, words) -> None:
    command = tool.line(*words)
    assert command.calls
    [answer] = by_curl(command)
    assert "error" not in answer
    assert "header" in answer or words == ["alarm", "list"]  # spec/kv.md H2: none from an old etcd
    if words[1] == "add":
        by_curl(tool.line("role", "delete", words[2]))


def test_lease_ids_are_decimal_in_json(tool, store: Store, prefix) -> None:
    lease = store.grant_lease(3600, 0x7FFF_FFFF_FFFF_FF01)  # trap 3: every digit
    [answer] = by_curl(tool.lease("timetolive", lease, "--keys"))
    assert answer["ID"] == str(lease)
    by_python(tool.lease("revoke", lease))
    assert by_curl(tool.lease("timetolive", lease))[0]["TTL"] == "-1"


def test_equivalent_command_contains_no_secret_or_long_value() -> None:
    tool = Etcdctl(("http://h:1",), "rita")
    command = tool.put(b"k", b"x" * 100_000, base=0)
    for text in (command, command.python, command.curl):
        assert len(text) < 2000
    assert "$ETCD_TOKEN" in command.curl
    assert 'os.environ["ETCD_TOKEN"]' in command.python
    add = tool.line("user", "add", "bob")
    assert '"password": "..."' in add.curl


def test_commands_without_a_gateway_call_have_no_equivalent() -> None:
    assert calls_of(["snapshot", "save", "f"]) == ()
    assert calls_of(["member", "remove", "not-hex"]) == ()
    assert calls_of(["user", "add", '--new-user-password="$PASSWORD"', "x"]) == ()


def test_danger_level_is_that_of_the_worst_operation() -> None:
    read, put, one, many = Get(b"a"), Put(b"a", b"v"), Delete(b"a"), Delete(b"a", b"b")
    assert danger(Txn((), (read,))) == 0
    assert danger(Txn((), (read, put))) == 1
    assert danger(Txn((), (put,), (one,))) == 2  # whichever branch
    assert danger(Txn((), (put,), (one, many))) == 3
    assert danger(Txn((), (Delete(b"a", b"a\0"),))) == 2
