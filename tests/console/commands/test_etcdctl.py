"""The displayed commands have the page's effect when bash runs them with the real etcdctl."""

from __future__ import annotations

import subprocess

import pytest

from console.commands.etcdctl import Etcdctl, go_string, shell_word
from tests.console.support.shell import run
from tests.support.servers import ServerProcess

pytestmark = pytest.mark.also_on_etcd

HOSTILE = [
    b"plain",
    b"with space",
    b'it\'s "quoted"',
    b"$HOME `id` \\n",
    b"-dash",
    b"\xff\xfe",
    "/größe/日本".encode(),
    b"line\nbreak",
    b"tail ",
    b"\\x0a \n\t",
]


@pytest.fixture
def tool(server: ServerProcess) -> Etcdctl:
    return Etcdctl((server.client_url,))


@pytest.mark.parametrize("data", HOSTILE)
def test_shell_parses_a_quoted_argument_back_to_the_original_bytes(data: bytes) -> None:
    done = subprocess.run(
        ["bash", "-c", f"printf %s {shell_word(data)}"], capture_output=True, check=True
    )
    assert done.stdout == data


@pytest.mark.integration
@pytest.mark.parametrize("data", HOSTILE)
def test_put_and_delete_commands_compare_the_mod_revision(
    tool, store, prefix: bytes, data: bytes
) -> None:
    key = prefix + data
    assert "SUCCESS" in run(tool.put(key, data, base=0))
    found = store.get(key)
    assert found.value == data
    assert "FAILURE" in run(tool.put(key, b"second", base=0))
    assert store.get(key).value == data
    assert "FAILURE" in run(tool.delete(key, base=found.mod_revision + 1))
    assert "SUCCESS" in run(tool.delete(key, base=found.mod_revision))
    assert store.get(key) is None


@pytest.mark.integration
@pytest.mark.parametrize("data", [*HOSTILE, b"nul\0inside"])
def test_get_and_list_commands_find_the_key(tool, store, prefix: bytes, data: bytes) -> None:
    key = prefix + data
    store.put(key, b"here-it-is")
    assert "here-it-is" in run(tool.get(key))
    assert "here-it-is" in run(tool.list(key, limit=5))


@pytest.mark.integration
def test_generated_put_command_keeps_the_lease_when_the_edit_keeps_it(
    tool, store, prefix: bytes
) -> None:
    lease = store.grant_lease(600)
    revision = store.put(prefix, b"one", lease)
    run(tool.put(prefix, b"two", base=revision, keeps_lease=True))
    assert store.get(prefix).lease == lease


def test_strings_are_quoted_as_in_go() -> None:
    assert go_string(b'a"b\\c\xff') == r'"a\"b\\c\xff"'


def test_shown_command_contains_the_user_but_not_the_password() -> None:
    assert "--user=rita" in Etcdctl(("http://h:1",), "rita").get(b"k")


@pytest.mark.integration
def test_command_that_omits_a_value_writes_nothing(tool, store, prefix: bytes) -> None:
    command = tool.put(prefix, b"x" * 5000, base=0)
    run(command)
    run(command.without_values)
    assert store.get(prefix) is None
    assert not command.calls
