"""`kvctl` and `kvutl` accept the same command-line syntax as etcd's programs."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import click
import pytest

from kvserver.client import Endpoint
from kvserver.tools.kvctl.main import kvctl, run_kvctl
from kvserver.tools.kvutl.main import kvutl
from kvserver.tools.kvutl.main import run as run_kvutl
from tests.support.members.servers import ServerProcess
from tests.support.programs.etcd_binaries import etcd_release
from tests.tools.cli.calling import call

NOT_OFFERED = {"etcdutl migrate --target-version", "etcdutl migrate --force"}
"""The flags that kvutl lacks: `migrate` converts between etcd and Keydeck, not storage versions."""


def etcd_tool(name: str, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [etcd_release().etcd.with_name(name), *arguments],
        capture_output=True,
        text=True,
        timeout=60,
        input="",
        env=os.environ | environment,
    )


def missing_from(
    words: list[str], command: click.Command, parent: click.Context | None = None
) -> Iterator[str]:
    """List the flags and subcommands in the help of etcd's command that our command lacks."""
    shown = etcd_tool(*words, *["--help"] * (words[-1] != "options"))
    text = shown.stdout + shown.stderr
    context = click.Context(command, parent)
    options = {name for param in command.get_params(context) for name in param.opts}
    for names in re.findall(r"^ +(?:(-\w), )?(--\w[\w-]*)", text, re.MULTILINE):
        yield from (" ".join([*words, name]) for name in set(names) - options - {"", "-h"})
    if isinstance(command, click.Group):
        names = set(re.findall(r"^  ([a-z][\w-]+) +[A-Za-z]", text, re.MULTILINE)) - {words[0]}
        assert names, text
        for name in names:
            if name in command.commands:
                yield from missing_from([*words, name], command.commands[name], context)
            else:
                yield " ".join([*words, name])


@pytest.mark.integration
def test_every_command_and_flag_of_etcds_tools_exists_except_two_migrate_flags() -> None:
    found = {*missing_from(["etcdctl"], kvctl), *missing_from(["etcdutl"], kvutl)}
    assert found == NOT_OFFERED


@pytest.mark.integration
@pytest.mark.parametrize(
    "line",
    [
        "--endpoints=:{port} get s/1",
        "--endpoints=http://:{port} get s/1",
        "--endpoints={host}, get s/1",
        "--endpoints=',{host}' get s/1",
        "--endpoints='\"{host}\", {host}' get s/1",
        "--endpoints=HTTP://{host}/v3/ get s/1",
        "--endpoints {host} get s/1 --endpoints 127.0.0.1:1",
        "ETCDCTL_ENDPOINTS=127.0.0.1:1,:{port}, get s/1",
        "{to} --prefix=true --limit 2 get s/",
        "{to} --prefix get s/",
        "{to} --hex get s/1",
        "{to} get s/1 -w=json",
        "{to} -wjson get s/1",
        "{to} -w json get s/1 -w fields",
        "{to} get s/ --prefix=T --limit=0x2",
        "{to} get s/ --prefix --limit=010",
        "{to} get s/ --prefix --limit 1_0",
        "{to} get s/ --prefix --limit=08",
        "{to} get s/ --prefix --limit -1",
        "{to} get --discovery-srv-name -- s/1 --hex",
        "{to} get --discovery-srv-name --hex s/1",
        "{to} get -- s/1 --hex",
        "{to} get - s/2",
        "{to} get s/1 --pre",
        "{to} member -w=table list",
        "{to} -w fields endpoint --cluster hashkv",
        "{to} --keys=true lease timetolive 1",
        "{to} u list",
        "{to} t -i=false",
    ],
)
def test_kvctl_argument_syntax_gives_the_same_result_as_etcdctl(
    server: ServerProcess, keys: None, line: str
) -> None:
    host = server.client_url.partition("//")[2]
    words = shlex.split(line.format(to=f"--endpoints={host}", host=host, port=host.split(":")[1]))
    environment = dict([words.pop(0).split("=")]) if line.startswith("ETCDCTL") else {}
    environment["ETCDCTL_COMMAND_TIMEOUT"] = environment["ETCDCTL_DIAL_TIMEOUT"] = "60s"
    expected, actual = etcd_tool("etcdctl", *words, **environment), call(*words, **environment)
    assert (actual.code, actual.out) == (expected.returncode, expected.stdout), (actual, expected)


@pytest.fixture(scope="module")
def keys(server: ServerProcess) -> None:
    for number in (*range(12), 1):
        assert run_kvctl([f"--endpoints={server.client_url}", "put", f"s/{number}", "v"]) == 0
    assert run_kvctl([f"--endpoints={server.client_url}", "del", "s/5"]) == 0


@pytest.mark.integration
def test_endpoint_status_has_the_fields_of_etcdctl(server: ServerProcess) -> None:
    words = (f"--endpoints={server.client_url}", "endpoint", "status", "-w", "fields")
    actual, expected = call(*words).out, etcd_tool("etcdctl", *words).stdout
    assert re.findall('"(.*)" :', actual) == re.findall('"(.*)" :', expected) != []


@pytest.mark.integration
def test_snapshot_status_matches_etcdutl(
    done: Callable[..., str], keys: None, tmp_path: Path
) -> None:
    path = str(tmp_path / "backup")
    done("snapshot", "save", path)
    for words in (["-w=json", "s", "status", path], ["--rev", "3", "hashkv", path]):
        assert call(*words, program=run_kvutl).out == etcd_tool("etcdutl", *words).stdout != ""


@pytest.mark.parametrize(
    ("text", "path", "is_tls"),
    [("unix:a", "a", False), ("unix:///a", "/a", False), ("unixs://a:1", "a:1", True)],
)
def test_unix_socket_endpoint_is_parsed(text: str, path: str, is_tls: bool) -> None:
    assert Endpoint.of_flag(text, prefers_tls=False) == Endpoint(path, 0, is_tls, is_socket=True)
