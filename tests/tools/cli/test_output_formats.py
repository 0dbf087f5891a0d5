"""Every command that etcd's tools don't have prints JSON with `-w json`, or refuses it."""

from __future__ import annotations

import json
from collections.abc import Iterator

import click
import pytest
import yaml

from kvserver.tools.cli.arguments import EXIT_BAD_FORMAT
from kvserver.tools.kvctl import main as kvctl_main
from kvserver.tools.kvutl import main as kvutl_main
from tests.tools.cli.calling import call

pytestmark = pytest.mark.integration

ETCDCTL = (
    "get,put,del,txn,watch,lease,compaction,member,endpoint,alarm,defrag,move-leader,downgrade,"
    "snapshot,check,lock,elect,user,role,make-mirror,version,completion,help,auth enable,"
    "auth disable,auth status"
)
ETCDUTL = (
    "defrag,hashkv,migrate,version,completion,help,snapshot save,snapshot status,snapshot restore"
)
PRINT_JSON = {
    "blame": "/json",
    "log": "",
    "history": "/json",
    "diff": "/json --from-rev=1",
    "doctor": "",
    "locks": "",
    "clients list": "",
    "auth export": "",
}
NEED_A_SUBJECT = {"clients disconnect", "clients cancel-watch", "backup list", "backup verify"}
"""These commands print JSON about a client or a backup. The tests of those cover the output."""


def added_commands(group: click.Group, of_etcd: str, path: str = "") -> Iterator[str]:
    for name in group.commands:
        command = group.commands[name]
        if path + name in of_etcd.split(","):
            continue
        if isinstance(command, click.Group):
            yield from added_commands(command, of_etcd, f"{path}{name} ")
        else:
            yield path + name


@pytest.mark.parametrize("name", sorted({*added_commands(kvctl_main.kvctl, ETCDCTL)}))
def test_added_kvctl_command_prints_json_or_refuses_it(kvctl, done, name: str) -> None:
    done("put", "/json", "value")
    result = kvctl("-w", "json", *name.split(), *PRINT_JSON.get(name, "").split())
    if name in PRINT_JSON:
        assert isinstance(json.loads(result.out), list | dict), result
    else:
        assert (result.code == EXIT_BAD_FORMAT) == (name not in NEED_A_SUBJECT), result
        assert not result.out


@pytest.mark.parametrize("name", [*added_commands(kvutl_main.kvutl, ETCDUTL)])
def test_added_kvutl_command_refuses_json(name: str) -> None:
    required = ["--output=unused"] if name in ("compact", "salvage") else []
    result = call(*name.split(), *required, "-w", "json", program=kvutl_main.run)
    assert (result.code, result.out) == (EXIT_BAD_FORMAT, "")


def test_format_from_the_environment_does_not_stop_a_text_command(done) -> None:
    assert done("tree", "/none", ETCDCTL_WRITE_OUT="json") == "/none\n"


def test_diff_as_json_has_the_unmasked_values(done) -> None:
    done("put", "/password", "a")
    output = done("diff", "/password", "--from-rev=1", "-w", "json")
    assert json.loads(output) == [{"key": "L3Bhc3N3b3Jk", "before": None, "after": "YQ=="}]


def test_auth_export_lists_users_roles_and_permissions_in_order(done) -> None:
    done("role", "add", "shop")
    for words in ("read /z", "write /a /c", "readwrite /shop/ --prefix", "read /x --from-key"):
        done("role", "grant-permission", "shop", *words.split())
    done("user", "add", "zoe", "--no-password")
    done("user", "add", "al", "--no-password")
    done("user", "grant-role", "zoe", "shop")
    document = yaml.safe_load(done("auth", "export"))
    assert list(document["users"].items()) == [("al", []), ("zoe", ["shop"])]
    assert document["roles"]["shop"] == [
        {"permission": "write", "key": "/a", "range_end": "/c"},
        {"permission": "readwrite", "prefix": "/shop/"},
        {"permission": "read", "from_key": "/x"},
        {"permission": "read", "key": "/z"},
    ]
