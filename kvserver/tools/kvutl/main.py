"""The command `kvutl`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import NoReturn

import click

from kvserver.tools.cli.arguments import completion_command, help_command, prepare_process
from kvserver.tools.cli.arguments import run as run_command
from kvserver.tools.kvutl import check, dump, inspect, kubernetes, maintenance, snapshot
from kvserver.tools.kvutl.commands import UtlCommand, UtlGroup, UtlSettings
from kvserver.version import KEYDECK_VERSION, SERVER_VERSION


class RootGroup(UtlGroup):
    additions = frozenset({"check", "compact", "dump-db", "dump-logs", "stats"})


@click.group(
    cls=RootGroup,
    help="Works on the files of Keydeck and etcd: data directories, databases, logs and backups.",
)
def kvutl() -> None:
    pass


@click.command("version", cls=UtlCommand, arguments=" ", help="Print the version.")
def version(arguments: tuple[str, ...]) -> None:
    print(f"kvutl version: {KEYDECK_VERSION}")
    print(f"API version: {'.'.join(SERVER_VERSION.split('.')[:2])}")


for _command in (
    snapshot.snapshot,
    maintenance.defrag,
    maintenance.hashkv,
    maintenance.migrate,
    check.check,
    dump.dump_db,
    dump.dump_logs,
    inspect.buckets,
    inspect.keys,
    inspect.get,
    inspect.stats,
    inspect.compact,
    kubernetes.kubernetes,
    version,
    completion_command(kvutl, UtlCommand),
    help_command(UtlCommand),
):
    kvutl.add_command(_command)


def run(arguments: Sequence[str]) -> int:
    """Run one command; returns its exit code."""
    return run_command(kvutl, "kvutl", arguments, UtlSettings())


def main() -> NoReturn:
    """Entry point."""
    prepare_process()
    sys.exit(run(sys.argv[1:]))
