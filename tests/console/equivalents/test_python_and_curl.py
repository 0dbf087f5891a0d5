"""The displayed Python and curl code has the page's effect when it is run."""

from __future__ import annotations

import base64
import subprocess

import pytest

from console.equivalents.etcdctl import Etcdctl
from tests.console.support.equivalents import by_curl, by_python
from tests.console.support.store import Store
from tests.support.members.servers import ServerProcess

pytestmark = pytest.mark.also_on_etcd

HOSTILE = [b"plain", b'it\'s "quoted" $HOME `id` \\n', b"\xff\xfe\x00 \n", "größe/日本".encode()]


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
@pytest.mark.parametrize(
    "name",
    ["lease list", "endpoint status", "endpoint hashkv", "member list", "user list", "role list"],
)
def test_commands_without_operands_have_equivalent_gateway_calls(tool, name) -> None:
    [answer] = by_curl(tool.line(name))
    assert "header" in answer
    assert ("compact_revision" in answer) == (name == "endpoint hashkv")


def test_operands_and_flags_are_quoted_for_the_shell() -> None:
    command = Etcdctl(("http://h:1",)).line(
        "member add", "a;b", peer_urls=["http://[::1]:2"], learner=True
    )
    assert command.endswith(" member add 'a;b' --peer-urls='http://[::1]:2' --learner")


@pytest.mark.integration
def test_lease_ids_are_decimal_in_json(tool, store: Store, prefix) -> None:
    lease = store.grant_lease(3600, 0x7FFF_FFFF_FFFF_FF01)  # too large for a float
    [answer] = by_curl(tool.line("lease timetolive", lease, keys=True))
    assert answer["ID"] == str(lease)


def test_generated_commands_contain_no_secrets() -> None:
    tool = Etcdctl(("http://h:1",), "rita")
    command = tool.get(b"k")
    assert "$ETCD_TOKEN" in command.curl
    assert 'os.environ["ETCD_TOKEN"]' in command.python


def test_command_without_a_gateway_call_has_no_python_or_curl_code() -> None:
    assert Etcdctl(("http://h:1",)).line("snapshot save", "f").calls == ()


def test_endpoint_is_quoted() -> None:
    endpoint = 'http://"$(echo)":1'
    command = Etcdctl((endpoint,)).get(b"k")
    for line in command, command.curl:
        assert endpoint in subprocess.check_output(["sh", "-c", f"echo {line}"], text=True)
    compile(command.python, "shown", "exec")
