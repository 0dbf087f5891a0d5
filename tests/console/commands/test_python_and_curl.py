"""The displayed Python and curl code has the page's effect when it is run."""

from __future__ import annotations

import base64
import json
import subprocess
import sys

import pytest

from console.commands.command import Command
from console.commands.etcdctl import Etcdctl
from console.commands.users import add_user, change_password, grant_permission, revoke_permission
from console.domain.keys.txn import none_newer
from console.domain.users.directory import Permission
from console.pages.users.steps import script
from kvserver.client.key_ranges import prefix_range
from kvserver.client.txn import Compare, Delete, Get, Put, Txn, unchanged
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


@pytest.mark.integration
@pytest.mark.parametrize("execute", [by_curl, by_python])
@pytest.mark.parametrize("name", HOSTILE)
def test_generated_code_for_a_get_finds_the_key(tool, store: Store, prefix, execute, name) -> None:
    old = store.put(prefix + name, b"one")
    store.put(prefix + name, name)
    [found] = execute(tool.get(prefix + name))
    assert base64.b64decode(found["kvs"][0]["value"]) == name
    [found] = execute(tool.get(prefix + name, old, consistency="s"))
    assert base64.b64decode(found["kvs"][0]["value"]) == b"one"
    [listed] = execute(tool.list(prefix, 10))
    assert [base64.b64decode(kv["key"]) for kv in listed["kvs"]] == [prefix + name]


@pytest.mark.integration
@pytest.mark.parametrize("execute", [by_curl, by_python])
def test_generated_code_for_a_conditional_write_succeeds_only_at_the_expected_revision(
    tool, store: Store, prefix, execute
) -> None:
    value = b"it's \xff\n"
    assert execute(tool.put(prefix, value, base=0))[0]["succeeded"]
    assert store.get(prefix).value == value
    assert not execute(tool.put(prefix, b"again", base=0))[0].get("succeeded")
    assert execute(tool.delete(prefix, base=store.get(prefix).mod_revision))[0]["succeeded"]
    assert store.get(prefix) is None


@pytest.mark.integration
@pytest.mark.parametrize("execute", [by_curl, by_python])
def test_every_txn_operation_and_compare_translates_to_a_gateway_call(
    tool, store: Store, prefix, execute
) -> None:
    lease = store.grant_lease(3600)
    store.put(prefix + b"a", b"v", lease)
    keys = prefix_range(prefix)
    txn = Txn(
        (
            unchanged(prefix + b"a", store.revision()),
            none_newer(keys, store.revision()),
            Compare(prefix + b"a", "lease", "=", lease),
            Compare(prefix + b"a", "value", "=", b"v"),
            Compare(prefix + b"a", "version", ">", 0),
            Compare(prefix + b"a", "create", "!=", 0),
        ),
        (
            Get(keys.start, keys.end, limit=1, keys_only=True),
            Put(prefix + b"a", b"w", keeps_lease=True),
            Put(prefix + b"b", b"x", lease=lease),
            Delete(prefix + b"c", keys.end),
        ),
        (Get(prefix),),
    )
    [answer] = execute(tool.txn(txn))
    assert answer["succeeded"]
    assert store.get(prefix + b"a").lease == store.get(prefix + b"b").lease == lease


@pytest.mark.integration
@pytest.mark.parametrize(
    "name",
    ["lease list", "endpoint status", "endpoint hashkv", "member list", "user list", "role list"],
)
def test_commands_without_operands_have_equivalent_gateway_calls(tool, name) -> None:
    [answer] = by_curl(tool.line(name))
    assert "header" in answer


@pytest.mark.integration
def test_etcdctl_arguments_become_fields_of_the_json_gateway_request(tool) -> None:
    assert by_curl(tool.line("lease grant", "60"))[0]["TTL"] == "60"


@pytest.mark.integration
@pytest.mark.parametrize("name", ["it's", "-dash"])
@pytest.mark.parametrize("key", [b"-dash", b"\xfe"])
def test_gateway_call_and_etcdctl_command_grant_the_same_range(tool, name, key) -> None:
    permission = Permission("read", key, b"\xff\xff")
    by_curl(tool.line("role add", name))
    by_curl(grant_permission(tool, name, permission))
    [found] = by_curl(tool.line("role get", name))[0]["perm"]
    assert [base64.b64decode(found[field]) for field in ("key", "range_end")] == [key, b"\xff\xff"]
    by_curl(revoke_permission(tool, name, permission))
    assert "perm" not in by_curl(tool.line("role get", name))[0]
    assert "header" in by_curl(tool.line("role delete", name))[0]


def test_operands_and_flags_are_quoted_for_the_shell() -> None:
    command = Etcdctl(("http://h:1",)).line(
        "member add", "a;b", peer_urls=["http://[::1]:2"], learner=True
    )
    assert command.endswith(" member add 'a;b' --peer-urls='http://[::1]:2' --learner")
    assert command.calls[0].body == {"peerURLs": ["http://[::1]:2"], "isLearner": True}


@pytest.mark.integration
def test_lease_ids_are_decimal_in_json(tool, store: Store, prefix) -> None:
    lease = store.grant_lease(3600, 0x7FFF_FFFF_FFFF_FF01)  # too large for a float
    [answer] = by_curl(tool.line("lease timetolive", lease, keys=True))
    assert answer["ID"] == str(lease)
    by_python(tool.line("lease revoke", lease))
    assert by_curl(tool.line("lease timetolive", lease))[0]["TTL"] == "-1"


def test_generated_commands_contain_no_secrets_or_long_values() -> None:
    tool = Etcdctl(("http://h:1",), "rita")
    command = tool.put(b"k", b"x" * 100_000, base=0)
    for text in (command, command.python, command.curl):
        assert len(text) < 2000
    command = tool.get(b"k")
    assert "$ETCD_TOKEN" in command.curl
    assert 'os.environ["ETCD_TOKEN"]' in command.python


def test_commands_that_set_a_password_have_no_python_or_curl_code() -> None:
    tool = Etcdctl(("http://h:1",))
    for command in (add_user(tool, "bob", has_password=True), change_password(tool, "bob")):
        assert not script([command, tool.line("auth enable")]).calls


def test_command_without_a_gateway_call_has_no_python_or_curl_code() -> None:
    assert Etcdctl(("http://h:1",)).line("snapshot save", "f").calls == ()
