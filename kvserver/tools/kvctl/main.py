"""The table of `kvctl`'s commands, and the function that runs one."""

from __future__ import annotations

import os
import sys
from collections import UserDict
from collections.abc import Sequence
from importlib import import_module
from typing import Any, NoReturn

import click

from kvserver.platform.inherited import reset_inherited_state
from kvserver.tools.cli.arguments import (
    EXIT_FAILED,
    Command,
    completion_command,
    help_command,
    prepare_process,
    run,
    version_command,
)
from kvserver.tools.cli.environment_files import KVCTL_DEFAULTS
from kvserver.tools.kvctl.advice import advice_for
from kvserver.tools.kvctl.connection import OPTIONS, CtlGroup, CtlSettings
from kvserver.tools.kvctl.drift import with_drift_status
from kvserver.tools.kvctl.machine_defaults import use_machine_defaults

SECTIONS: dict[str, dict[str, str | click.Command]] = {
    "Keys": {
        "get": "keys.get",
        "put": "keys.put",
        "del": "keys.delete",
        "txn": "keys.txn",
        "watch": "watch.watch",
        "lease": "leases.lease",
        "compaction": "keys.compaction",
    },
    "More for keys": {
        "edit": "edit.edit",
        "blame": "history.blame.blame",
        "log": "history.blame.log",
        "history": "history.revisions.history",
        "diff": "history.revisions.diff",
        "undelete": "history.revisions.undelete",
        "tree": "files.tree",
        "export": "files.export",
        "import": "imports.command.import_keys",
    },
    "Cluster": {
        "member": "cluster.members.member",
        "endpoint": "cluster.endpoints.endpoint",
        "alarm": "cluster.maintenance.alarm",
        "defrag": "cluster.defrag.defrag",
        "move-leader": "cluster.maintenance.move_leader",
        "downgrade": "cluster.maintenance.downgrade",
        "snapshot": "cluster.snapshot.snapshot",
        "backup": "backup.backup",
    },
    "Find problems": {
        "doctor": "cluster.doctor.doctor",
        "top": "cluster.top.top",
        "clients": "cluster.clients.clients",
        "check": "cluster.check.check",
        "guide": "guide.guide",
    },
    "Locks and elections": {
        "lock": "concurrency.lock",
        "elect": "concurrency.elect",
        "locks": "concurrency.locks",
    },
    "Users and roles": {
        "auth": "access.auth.auth",
        "user": "access.auth.user",
        "role": "access.auth.role",
    },
    "Kubernetes": {"kubernetes": "kubernetes.kubernetes"},
}
"""The commands in each section of `--help`. A string such as "keys.get" names the module in this
package and the attribute that defines the command."""


class LazyCommands(UserDict[str, Any]):
    """Commands by name. Imports a command's module when the command is looked up, because importing
    all of them takes much longer than a request."""

    def __getitem__(self, name: str) -> Any:
        command = self.data[name]
        if not isinstance(command, str):
            return command
        module, attribute = command.rsplit(".", 1)
        return getattr(import_module(f"kvserver.tools.kvctl.{module}"), attribute)


class RootGroup(CtlGroup):
    """The top-level command, whose help lists the commands in sections."""

    # The commands that etcdctl doesn't have.
    additions = frozenset(
        {*SECTIONS["More for keys"]}
        | {"doctor", "top", "clients", "locks", "kubernetes", "guide", "backup"}
    )
    text_only = frozenset(
        {"edit", "undelete", "tree", "export", "import", "top", "kubernetes", "guide", "options"}
        | {"auth import"}
        | {"backup init", "backup run", "backup download", "backup delete"}
    )

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, names in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl(
                    [(name, self.commands[name].get_short_help_str()) for name in names]
                )

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        formatter.write_paragraph()
        formatter.write_text("`kvctl options` lists the options that every command has.")


kvctl = RootGroup(
    "kvctl",
    help="A client for Keydeck and etcd, with the commands, options and output of etcdctl.",
)


@click.command("options", cls=Command, help="Print the options that all commands accept.")
def options() -> None:
    formatter = click.HelpFormatter(max_width=100)
    formatter.write_text(
        "Every command accepts these options. The variable ETCDCTL_ENDPOINTS sets --endpoints, "
        f"and so on for the others. If {KVCTL_DEFAULTS} is readable, it supplies the defaults."
    )
    formatter.write_paragraph()
    formatter.write_dl([(", ".join(option.opts), option.help or "") for option in OPTIONS])
    print(formatter.getvalue(), end="")


SECTIONS["Other"] = {
    "make-mirror": "mirror.make_mirror",
    "version": version_command,
    "options": options,
    "completion": completion_command(kvctl),
    "help": help_command,
}
kvctl.commands = LazyCommands(item for section in SECTIONS.values() for item in section.items())


def run_kvctl(arguments: Sequence[str]) -> int:
    settings = CtlSettings()

    def advise(message: str) -> list[str]:
        return advice_for(message, settings.command)

    return with_drift_status(arguments, lambda: run(kvctl, "kvctl", arguments, settings, advise))


def main() -> NoReturn:
    reset_inherited_state()
    prepare_process()
    try:
        use_machine_defaults()
    except SystemExit as failure:
        print(failure.code, file=sys.stderr)
        sys.exit(with_drift_status(sys.argv[1:], lambda: EXIT_FAILED))
    try:
        code = run_kvctl(sys.argv[1:])
    except SystemExit as exit_request:
        code = int(exit_request.code or 0)
    sys.stdout.flush()
    sys.stderr.flush()
    # Skip the interpreter's normal shutdown, because gRPC's threads can block it.
    os._exit(code)
