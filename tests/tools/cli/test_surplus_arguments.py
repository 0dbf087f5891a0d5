"""No command of `kvctl`, `kvutl` or `keydeck` ignores an argument."""

from __future__ import annotations

import inspect
import shlex
import subprocess
import sys
from argparse import ArgumentParser
from collections.abc import Iterator
from functools import partial
from importlib import import_module

import click
import pytest

from console.main import COMMANDS
from kvserver.machine.main import keydeck, run_keydeck
from kvserver.tools.cli.arguments import Command
from kvserver.tools.kvctl.connection import CtlSettings
from kvserver.tools.kvctl.main import kvctl, run_kvctl
from kvserver.tools.kvutl.main import kvutl
from kvserver.tools.kvutl.main import run as run_kvutl
from tests.tools.cli.calling import Program, call

# Without a system, a command that got past its arguments fails before it changes this machine.
PROGRAMS: dict[str, Program] = {
    "kvctl": run_kvctl,
    "kvutl": run_kvutl,
    "keydeck": partial(run_keydeck, system=None),  # type: ignore[arg-type]
}
UNLIMITED = {
    "kvctl guide", "kvctl help", "kvctl import", "kvctl kubernetes get", "kvctl lock",
    "kvctl user last-used", "kvutl help", "kvutl kubernetes get", "keydeck alias",
}  # fmt: skip
"""The commands that use any number of arguments."""
CLOSED = "127.0.0.1:1"


def commands_of(command: click.Command, path: str) -> Iterator[tuple[str, click.Command]]:
    if isinstance(command, click.Group):
        for name, subcommand in command.commands.items():
            yield from commands_of(subcommand, f"{path} {name}")
    else:
        yield path, command


ALL_COMMANDS = {
    path: command
    for root in (kvctl, kvutl, keydeck)
    for path, command in commands_of(root, root.name or "")
}


def required_options(command: click.Command) -> list[str]:
    return [
        f"{option.opts[0]}={getattr(option.type, 'choices', 'x')[0]}"
        for option in command.params
        if isinstance(option, click.Option) and option.required
    ]


def refusal(line: str, stdin: bytes = b"") -> tuple[int, str]:
    """Run a command line without a cluster, and return its exit code and its error."""
    name, *words = shlex.split(line)
    environment = {"ETCDCTL_ENDPOINTS": CLOSED, "ETCDCTL_COMMAND_TIMEOUT": "100ms"}
    result = call(*words, stdin=stdin, program=PROGRAMS[name], **environment)
    assert result.out == ""
    return result.code, result.err


def parsed(line: str) -> dict[str, object]:
    """Parse a command line of kvctl without running it, and return what its function would get."""
    path = next(path for path in ALL_COMMANDS if f"kvctl {line} ".startswith(f"{path} "))
    words = shlex.split(f"kvctl {line}".removeprefix(path))
    return ALL_COMMANDS[path].make_context(path, words, obj=CtlSettings()).params


@pytest.mark.parametrize("path", sorted(ALL_COMMANDS.keys() - UNLIMITED))
def test_every_command_refuses_one_argument_more_than_it_declares(path: str) -> None:
    command = ALL_COMMANDS[path]
    count = sum(isinstance(param, click.Argument) for param in command.params)
    if isinstance(command, Command):
        count = command.count_max
    assert count <= 4
    words = [*required_options(command), *["x"] * count, CLOSED]
    code, error = refusal(f"{path} {shlex.join(words)}")
    assert code == 128, error
    assert f"`{path}" in error
    names_option = f"--endpoints={CLOSED}" in error or f"--peer-urls={CLOSED}" in error
    calls_no_cluster = not path.startswith("kvctl") and path != "kvutl snapshot save"
    assert names_option != calls_no_cluster, error


@pytest.mark.integration
def test_every_command_reads_the_arguments_that_it_declares() -> None:
    for path, command in ALL_COMMANDS.items():
        if isinstance(command, Command) and command.count_max:
            assert command.callback is not None
            source = inspect.getsource(inspect.unwrap(command.callback))
            body = source.partition("-> None:")[2]
            assert "arguments" in body.replace("bad_arguments", "") or "**options" in body, path


@pytest.mark.parametrize(
    "path", [path for path, command in ALL_COMMANDS.items() if getattr(command, "required", None)]
)
def test_every_command_refuses_a_missing_argument(path: str) -> None:
    command = ALL_COMMANDS[path]
    assert isinstance(command, Command)
    words = [*required_options(command), *command.required[1:]]
    assert refusal(f"{path} {shlex.join(words)}")[0] == 128


@pytest.mark.parametrize("name", COMMANDS)
def test_console_commands_refuse_a_surplus_argument(name: str, capsys) -> None:
    parser = ArgumentParser()
    module = import_module(f"console.management.commands.{name.replace('-', '_')}")
    module.Command().add_arguments(parser)
    with pytest.raises(SystemExit):
        parser.parse_args(["x", "y"])
    assert "unrecognized arguments" in capsys.readouterr().err


@pytest.mark.parametrize(
    "address",
    [
        "m1:2379",
        "10.0.0.1",
        "[::1]:2379",
        ":2379",
        "localhost",
        "https://m1",
        "a:1,b:2",
        "unix://s",
    ],
)
def test_error_for_a_surplus_address_names_the_option(address: str) -> None:
    _, error = refusal(f"kvctl endpoint health {address}")
    assert error.startswith(f"Error: too many arguments, did you mean --endpoints={address}\n")


def test_error_for_a_second_endpoint_suggests_both() -> None:
    assert "--endpoints=a:1,b:2\n" in refusal("kvctl endpoint health --endpoints a:1 b:2")[1]


@pytest.mark.integration
@pytest.mark.parametrize(("rest", "is_refused"), [(b"", False), (b"\n", False), (b"put e f", True)])
def test_txn_checks_a_pipe_that_stays_open_without_waiting(rest: bytes, is_refused: bool) -> None:
    program = "from kvserver.tools.kvctl.main import main; main()"
    words = [sys.executable, "-c", program, "txn", f"--endpoints={CLOSED}", "--command-timeout=1ms"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0) as kvctl:
        kvctl.stdin.write(b"\nput a b\n\n\n" + rest)
        kvctl.wait(60)
        error = kvctl.stderr.read().decode()
    assert ("the input continues" if is_refused else CLOSED) in error


@pytest.mark.parametrize("word", ["noon", "12:30", "hunter2", "https://me:hunter2@example.com"])
def test_error_repeats_no_other_argument_and_suggests_quotes(word: str) -> None:
    assert refusal(f"kvctl put /motd back {word}") == (
        128,
        "Error: too many arguments\nHint: Use `kvctl put <key> [<value>]`, with quotes around an "
        "argument that contains spaces.\n",
    )


@pytest.mark.parametrize(
    "line",
    [
        "kvctl put k v -- w",
        "kvctl watch a b c -- echo",
        "kvctl watch -i a",
        "kvctl watch -i -- echo",
        "kvctl guide alerts.yaml section",
        "kvctl help put key",
        "kvctl role grant-permission team read '' z",
        "kvctl role revoke-permission team '' z",
    ],
)
def test_argument_that_the_command_would_not_use_is_refused(line: str) -> None:
    code, error = refusal(line)
    assert code and CLOSED not in error


@pytest.mark.parametrize(
    ("transaction", "error"),
    [
        ("\nput /motd back at noon\n\n\n", "invalid txn request: put /motd back at noon: too many"),
        ("\n\nget a b c\n\n", "invalid txn request: get a b c: too many"),
        ("\ndel a b c\n\n\n", "invalid txn request: del a b c"),
        ('mod("a") > "0" && mod("b") > "0"\n\nput a b\n\n\n', "malformed comparison"),
        ("\nput a b\n\nput c d\n\nput e f\n", "the input continues after"),
    ],
)
def test_txn_refuses_a_line_with_surplus_words(transaction: str, error: str) -> None:
    code, text = refusal("kvctl txn", stdin=transaction.encode())
    assert code == 3
    assert text.startswith(f"Error: {error}")


@pytest.mark.parametrize(
    ("line", "arguments"),
    [
        ("put key", ["key"]),
        ("put -- key -1", ["key", "-1"]),
        ("put key -- -1", ["key", "-1"]),
        ("put foo 'bar1 2 3'", ["foo", "bar1 2 3"]),
        ("put backend 10.0.0.1:80", ["backend", "10.0.0.1:80"]),
        ("get --from-key ''", [""]),
        ("get foo1 foo3", ["foo1", "foo3"]),
        ("import a.yaml b.yaml c", ["a.yaml", "b.yaml", "c"]),
        ("lock name kvctl put foo bar", ["name", "kvctl", "put", "foo", "bar"]),
        ("lock name -- ls -l", ["name", "ls", "-l"]),
        ("watch -- echo watch event received", []),
        ("watch a b -- sh -c 'env | grep ETCD_WATCH_'", ["a", "b"]),
        ("role grant-permission team readwrite a z", ["team", "readwrite", "a", "z"]),
        ("guide backup restore a snapshot", ["backup", "restore", "a", "snapshot"]),
    ],
)
def test_documented_form_keeps_all_its_arguments(line: str, arguments: list[str]) -> None:
    assert parsed(line)["arguments"] == tuple(arguments)
