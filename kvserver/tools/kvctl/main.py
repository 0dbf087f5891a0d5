"""The command `kvctl`."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from typing import NoReturn

import click

from kvserver import guides
from kvserver.tools.cli.arguments import (
    Command,
    completion_command,
    help_command,
    prepare_process,
    run,
    version_command,
)
from kvserver.tools.kvctl import (
    auth,
    backup,
    blame,
    check,
    clients,
    concurrency,
    doctor,
    edit,
    endpoints,
    files,
    guide,
    history,
    keys,
    kubernetes,
    leases,
    maintenance,
    members,
    mirror,
    snapshot,
    top,
    watch,
)
from kvserver.tools.kvctl.connection import OPTIONS, CtlGroup, CtlSettings

SECTIONS: dict[str, tuple[click.Command, ...]] = {
    "Keys": (
        keys.get,
        keys.put,
        keys.delete,
        keys.txn,
        watch.watch,
        leases.lease,
        keys.compaction,
    ),
    "More for keys": (
        edit.edit,
        blame.blame,
        blame.log,
        history.history,
        history.diff,
        history.undelete,
        files.tree,
        files.export,
        files.import_keys,
    ),
    "Cluster": (
        members.member,
        endpoints.endpoint,
        maintenance.alarm,
        maintenance.defrag,
        maintenance.move_leader,
        maintenance.downgrade,
        snapshot.snapshot,
        backup.backup,
    ),
    "Find problems": (doctor.doctor, top.top, clients.clients, check.check, guide.guide),
    "Locks and elections": (concurrency.lock, concurrency.elect, concurrency.locks),
    "Users and roles": (auth.auth, auth.user, auth.role),
    "Kubernetes": (kubernetes.kubernetes,),
}
HINTS = {
    "context deadline exceeded": "No endpoint answered in time. Is the server running at "
    "--endpoints ({endpoints}), and most of its cluster? Find out with: kvctl doctor",
    "etcdserver: user name is empty": "This cluster expects you to sign in: --user NAME",
    "etcdserver: permission denied": "What the user's roles allow: kvctl user get NAME --detail",
    "etcdserver: mvcc: database space exceeded": "To free space: kvctl compaction REVISION, "
    "kvctl defrag --cluster, kvctl alarm disarm",
    "etcdserver: no leader": "Most members must run for this: kvctl endpoint status --cluster",
    "unhealthy cluster": "More about the members: kvctl endpoint status --cluster -w table",
}
GUIDES = {
    "context deadline exceeded": "recovery#find-out-what-is-wrong",
    "etcdserver: user name is empty": "users#enable-authentication",
    "etcdserver: permission denied": "users#give-a-team-a-prefix",
    "etcdserver: mvcc: database space exceeded": "recovery#the-database-is-full",
    "etcdserver: corrupt cluster": "recovery#the-members-have-different-data",
    "etcdserver: no leader": "recovery#find-out-what-is-wrong",
    "unhealthy cluster": "recovery#find-out-what-is-wrong",
    "certificate|TLS": "tls#when-a-connection-fails",
}
"""The guide for the errors that match a pattern."""


class RootGroup(CtlGroup):
    """The top-level command, whose help lists the commands in sections."""

    additions = frozenset(
        {command.name or "" for command in SECTIONS["More for keys"]}
        | {"doctor", "top", "clients", "locks", "kubernetes", "guide", "backup"}
    )

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, commands in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl(
                    [(command.name or "", command.get_short_help_str(90)) for command in commands]
                )

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        formatter.write_paragraph()
        formatter.write_text("`kvctl options` lists the options that every command has.")


kvctl = RootGroup(
    "kvctl",
    help="A client for Keydeck and etcd, with the commands, options and output of etcdctl.",
)


@click.command("options", cls=Command, arguments=" ", help="Print the options of every command.")
def options(arguments: tuple[str, ...]) -> None:
    formatter = click.HelpFormatter(max_width=100)
    formatter.write_text(
        "Every command accepts these options. The variable ETCDCTL_ENDPOINTS sets --endpoints, "
        "and so on for the others."
    )
    formatter.write_paragraph()
    formatter.write_dl([(", ".join(option.opts), option.help or "") for option in OPTIONS])
    print(formatter.getvalue(), end="")


SECTIONS["Other"] = (
    mirror.make_mirror,
    version_command,
    options,
    completion_command(kvctl),
    help_command,
)
for _commands in SECTIONS.values():
    for _command in _commands:
        kvctl.add_command(_command)


def run_kvctl(arguments: Sequence[str]) -> int:
    settings = CtlSettings()

    def hint(message: str) -> str:
        endpoints = ",".join(getattr(settings, "endpoints", ()))
        links = [link for pattern, link in GUIDES.items() if re.search(pattern, message)]
        more = f"\nGuide: {guides.command(links[0])}" if links else ""
        return (HINTS.get(message, "").format(endpoints=endpoints) + more).strip()

    return run(kvctl, "kvctl", arguments, settings, hint)


def main() -> NoReturn:
    prepare_process()
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # it would log each failed TLS handshake
    code = run_kvctl(sys.argv[1:])
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)  # gRPC's threads can prevent the interpreter from exiting
