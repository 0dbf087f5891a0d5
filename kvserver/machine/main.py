"""The command lines of `keydeck init` and the other commands of this package."""

from __future__ import annotations

import io
import os
import shlex
import stat
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import click

from kvserver.client import CallFailed
from kvserver.machine import backups, founding, services
from kvserver.machine.addresses import client_urls
from kvserver.machine.aliases import changed_aliases, store_aliases
from kvserver.machine.applications import Application, certificate_steps
from kvserver.machine.boot import prepare_boot
from kvserver.machine.cluster import Cluster
from kvserver.machine.discovery import find_settings
from kvserver.machine.init import InitRequest, init_steps
from kvserver.machine.join import invite, join_steps
from kvserver.machine.leave import plan_leave
from kvserver.machine.machine import Machine
from kvserver.machine.refresh import refresh
from kvserver.machine.restore import Request, restore_steps
from kvserver.machine.restore_sources import Source
from kvserver.machine.state import Invitation, State, parse_invitation, to_json
from kvserver.machine.steps import Step, print_steps, retry, run_steps
from kvserver.machine.system import System
from kvserver.platform.clock import local
from kvserver.platform.private_files import unwinding_on_signals
from kvserver.storage.temporary import temporary_files_in
from kvserver.tools.cli.arguments import (
    CommandFailed,
    Settings,
    prepare_process,
    refuse_surplus,
    run,
)
from kvserver.tools.kvctl.backup import moment_options, refuse_empty
from kvserver.tools.kvctl.connection import failure_text

DRY_RUN = click.option(
    "--dry-run", "is_dry_run", is_flag=True, help="check and print the steps, but change nothing"
)
NAME = click.option(
    "--name", default="", callback=refuse_empty, help="the member's name (default: the host name)"
)
ADDRESS = click.option(
    "--address",
    default="",
    metavar="IP",
    callback=refuse_empty,
    help="this machine's address (default: the address from which it reaches the other members)",
)
BACKUP = click.option(
    "--backup",
    "backup_url",
    default="",
    metavar="URL",
    callback=refuse_empty,
    help="from now on, back up to this directory, or to this s3:// URL with the shell's AWS_* "
    "variables",
)
YES = click.option("--yes", "-y", "is_confirmed", is_flag=True, help="don't ask for confirmation")


class MachineSettings(Settings):
    def __init__(self, system: System) -> None:
        super().__init__()
        self.system = system
        self.next_step: list[str] = []
        """The lines that say how to continue after a failure or an interruption."""


class MachineCommand(click.Command):
    """A command whose function gets the `Machine` as its first argument."""

    allow_extra_args = True  # `parse_args` refuses them

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        refuse_surplus(ctx, super().parse_args(ctx, args))
        return []

    def invoke(self, ctx: click.Context) -> None:
        """Run the command. Raises `CommandFailed` if the system is unsuitable, for example without
        systemd, or if a request to the cluster fails."""
        assert self.callback is not None
        ctx.obj.system.check()
        machine = Machine(ctx.obj.system)
        backups.use_saved_proxy(machine)
        try:
            with temporary_files_in(str(machine.data_disk)):
                self.callback(machine, **ctx.params)
        except CallFailed as failure:
            raise CommandFailed(
                f"{failure_text(failure)}. Check the cluster with `kvctl doctor`"
            ) from None


keydeck = click.Group("keydeck")
keydeck.command_class = MachineCommand


def _carry_out(machine: Machine, steps: list[Step], is_dry_run: bool) -> None:
    if is_dry_run:
        print_steps(steps)
        return
    before = machine.find_state()
    try:
        run_steps(steps)
    except BaseException:
        context = click.get_current_context()
        context.obj.next_step = _next_step(machine, before, context.params["backup_url"])
        founding.delete_unused_directories(machine)
        raise
    services.finish(machine)


def _next_step(machine: Machine, before: State | None, backup_url: str) -> list[str]:
    """Say how to continue a command that has stopped halfway. `before` is its first state."""
    state = machine.find_state()
    if state is None or state == before:
        return []
    is_new_cluster = before is None or before.settings.cluster_id != state.settings.cluster_id
    if state.command.startswith("join") or not is_new_cluster or founding.has_old_data(machine):
        return ["To continue, repeat the command."]
    option = f" --backup {shlex.quote(backup_url)}" if backup_url else ""
    return [f"The new cluster has its data. To finish setting it up, run `keydeck init{option}`."]


@keydeck.command("init")
@click.argument("address", default="")
@NAME
@BACKUP
@click.option(
    "--alias",
    "aliases",
    multiple=True,
    metavar="NAME",
    help="a further DNS name or IP address for clients; repeatable",
)
@click.option(
    "--from",
    "location",
    default="",
    metavar="SOURCE",
    callback=refuse_empty,
    help="start with a copy of the data in this continuous backup, snapshot or data directory",
)
@moment_options
@DRY_RUN
def init_command(
    machine: Machine,
    location: str,
    at: str,
    rev: int,
    timeline: int,
    is_dry_run: bool,
    **options: Any,
) -> None:
    """Create a cluster on this machine, with TLS, authentication and the console.

    ADDRESS is the IP address at which members and clients reach this machine. With --from, the
    cluster is an independent copy with new CAs, and its source is only read.

    On a member, the command keeps the cluster, and sets up the console and the backup again. Use
    that to add or move the backup, or to finish an interrupted `init` or `restore`."""
    request = InitRequest(source=Source(location, at, rev, timeline), **options)
    with machine.locked(), init_steps(machine, request) as steps:
        _carry_out(machine, steps, is_dry_run)
    if not is_dry_run:
        print("To restore after the loss of all machines, keep this file in a safe place:")
        print("  keydeck invite > invitation.json")


@keydeck.command("invite")
@DRY_RUN
def invite_command(machine: Machine, is_dry_run: bool) -> None:
    """Write an invitation for `keydeck join` or `keydeck restore` to a pipe or a file.

    The invitation contains the private keys of the cluster's CAs, so it gives access to all data.
    It doesn't expire."""
    invitation = invite(machine)
    if is_dry_run:
        print("The invitation would have the private keys of both CAs, and these settings:")
        print(f"  Members    {', '.join(invitation.settings.addresses)}")
        print(f"  Backup     {invitation.settings.backup_url or 'none'}")
        print(f"  Variables  {', '.join(invitation.settings.server_variables) or 'none'}")
        return
    if sys.stdout.isatty():
        raise CommandFailed(
            "an invitation is a secret, so it isn't printed to a terminal. Use `keydeck invite | "
            "ssh ADDRESS keydeck join`, or `keydeck invite > FILE`"
        )
    if stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode):
        os.fchmod(sys.stdout.fileno(), 0o600)
    print(to_json(invitation), end="")


@keydeck.command("join")
@click.option(
    "--replace",
    "replaces",
    default="",
    metavar="MEMBER",
    callback=refuse_empty,
    help="also remove the member with this name or address",
)
@NAME
@ADDRESS
@BACKUP
@click.option(
    "--discard-writes",
    "discards_writes",
    is_flag=True,
    help="join although this machine has writes that the cluster lacks; its data is moved to "
    "/var/lib/keydeck/server/set-aside",
)
@DRY_RUN
def join_command(machine: Machine, is_dry_run: bool, **options: Any) -> None:
    """Make this machine a member of the cluster whose invitation is on standard input.

    If it replaces the machine with the console and the backup, it takes over both."""
    invitation = _read_invitation("-")
    with machine.locked():
        _carry_out(machine, join_steps(machine, invitation, **options), is_dry_run)


def _read_invitation(path: str) -> Invitation:
    if path != "-":
        return parse_invitation(Path(path).read_text(errors="replace"))
    if sys.stdin.isatty():
        raise CommandFailed(
            "expected an invitation on standard input. On a member, run `keydeck invite | ssh "
            "ADDRESS keydeck join`"
        )
    return parse_invitation(sys.stdin.read())


@keydeck.command("certificate")
@click.argument("name")
@click.option(
    "--prefix", "prefixes", multiple=True, help="let the user read and write these keys; repeatable"
)
@click.option(
    "--root", "is_root", is_flag=True, help="give the user full access, which Kubernetes needs"
)
@click.option(
    "--output",
    "-o",
    default="",
    metavar="DIR",
    help="the directory for the files (default: ./NAME)",
)
@click.option(
    "--password",
    "uses_password",
    is_flag=True,
    help="authenticate with a password, which clients of the JSON gateway need on etcd",
)
@DRY_RUN
def certificate_command(
    machine: Machine,
    name: str,
    prefixes: tuple[str, ...],
    is_root: bool,
    output: str,
    uses_password: bool,
    is_dry_run: bool,
) -> None:
    """Give the application NAME a user, a role and a certificate.

    The certificate lasts as long as the cluster's CA. An existing user keeps its password."""
    invitation = invite(machine)
    cluster = Cluster(invitation.authorities, invitation.settings)
    retry(cluster.health)
    directory = Path(output or name).absolute()
    with cluster.client() as client:
        application = Application(name, directory, prefixes, is_root, uses_password)
        steps = certificate_steps(machine, client, application)
        if is_dry_run:
            print_steps(steps)
            return
        run_steps(steps)
    print(f"\nGive the application the files in {directory}.")
    print(f"  Endpoints  {client_urls(cluster.settings.addresses)}")
    if application.password_file.exists():
        print(f"  Password   in {application.password_file}")


@keydeck.command("alias")
@click.argument("names", nargs=-1)
@click.option("--remove", "removes", is_flag=True, help="remove the names instead")
@DRY_RUN
def alias_command(
    machine: Machine, names: tuple[str, ...], removes: bool, is_dry_run: bool
) -> None:
    """Add DNS names or IP addresses to the certificates of all members, or list them.

    Clients can then connect through these NAMES, for example to a load balancer."""
    with machine.locked():
        state = machine.state
        settings = find_settings(state.authorities, state.settings, machine.peer_addresses())
        aliases = changed_aliases(settings.aliases, names, removes=removes)
        if is_dry_run:
            print("Nothing was changed. Without --dry-run, the result is:")
        elif names:
            store_aliases(machine, Cluster(state.authorities, settings), aliases)
            print("The other members follow within about a minute.")
    print(f"Aliases: {', '.join(aliases) or 'none'}")


@keydeck.command("restore")
@click.argument("source", default="", callback=refuse_empty)
@moment_options
@click.option(
    "--local",
    "is_local",
    is_flag=True,
    help="recover the cluster from this machine's data after a lost quorum",
)
@click.option(
    "--invitation",
    "invitation_path",
    default="",
    metavar="FILE",
    help="the saved output of `keydeck invite`, for a machine that has never been a member",
)
@NAME
@ADDRESS
@BACKUP
@click.option(
    "--lost",
    multiple=True,
    metavar="IP,…",
    help="the members at these addresses are destroyed, or will stay stopped",
)
@YES
@DRY_RUN
def restore_command(
    machine: Machine,
    source: str,
    at: str,
    rev: int,
    timeline: int,
    is_local: bool,
    invitation_path: str,
    name: str,
    address: str,
    backup_url: str,
    lost: tuple[str, ...],
    is_confirmed: bool,
    is_dry_run: bool,
) -> None:
    """Replace a lost cluster by a new one on this machine. The other machines then join it.

    SOURCE is a continuous backup, a snapshot file or a data directory. By default, it is the
    backup of this machine's cluster. The command verifies the data, shows what will be lost, and
    asks for confirmation. To rehearse, use `keydeck init --from` instead."""
    if not (invitation_path or machine.find_state()):
        raise CommandFailed(
            "this machine has never been a member: add --invitation with the saved output of "
            "`keydeck invite`. If you have none, or want an independent copy, use `keydeck init "
            "ADDRESS --from SOURCE`; all applications then need new certificates"
        )
    if is_local:
        if source:
            raise CommandFailed(
                "--local can't be combined with SOURCE: choose either --local or a source"
            )
        source = str(founding.local_data(machine))
    lost_addresses = ",".join(lost).replace(",", " ").split()
    request = Request(Source(source, at, rev, timeline), address, name, backup_url, lost_addresses)
    invitation = _read_invitation(invitation_path) if invitation_path else invite(machine)
    if invitation_path and not source:
        raise CommandFailed(
            "specify the backup or the snapshot to restore, because the backup may have moved. On "
            f"{local(invitation.created_at):%Y-%m-%d}, it was: "
            f"{invitation.settings.backup_url or 'none'}"
        )
    with machine.locked(), restore_steps(machine, invitation, request) as steps:
        if not (is_dry_run or is_confirmed):
            _require_confirmation("Replace the cluster's data?")
        _carry_out(machine, steps, is_dry_run)


def _require_confirmation(question: str) -> None:
    print(f"{question} [y/N] ", end="", flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CommandFailed("nothing was changed. To go ahead, answer y, or add --yes")


@keydeck.command("leave")
@click.option(
    "--force",
    "is_forced",
    is_flag=True,
    help="if no quorum responds, leave without removing the member",
)
@YES
@DRY_RUN
def leave_command(machine: Machine, is_forced: bool, is_confirmed: bool, is_dry_run: bool) -> None:
    """Retire this machine: remove its member, stop the services, and delete its TLS keys.

    The command says what can't be recovered, and asks for confirmation. The member's data is moved
    to /var/lib/keydeck/server/set-aside, not deleted. Afterwards, `keydeck init` or `keydeck join`
    works here again."""
    with machine.locked():
        departure = plan_leave(machine, is_forced=is_forced)
        print(*departure.effects, sep="\n")
        if is_dry_run:
            print_steps(departure.steps)
            return
        if not is_confirmed:
            _require_confirmation("Retire this machine?")
        run_steps(departure.steps)
    print("\nThis machine is no longer a member.", *departure.notes, sep="\n")


@keydeck.command("refresh")
@click.option("--no-wait", is_flag=True, help="do nothing if another command is running")
@click.option("--boot", "is_booting", is_flag=True, hidden=True)
@DRY_RUN
def refresh_command(machine: Machine, no_wait: bool, is_booting: bool, is_dry_run: bool) -> None:
    """Renew this machine's certificates, and follow changes of the members.

    A timer runs this command every minute."""
    if is_dry_run:
        members = ", ".join(invite(machine).settings.addresses)
        print("Nothing was changed. Without --dry-run, certificates that expire soon are")
        print(f"renewed, and this machine's clients are pointed at {members}.")
        return
    with suppress(BlockingIOError), machine.locked(waits=not no_wait):
        if is_booting:
            prepare_boot(machine)
        else:
            refresh(machine)


def run_keydeck(arguments: Sequence[str], system: System) -> int:
    """Run a command, and return its exit code."""
    settings = MachineSettings(system)
    try:
        return run(keydeck, "keydeck", arguments, settings, lambda message: settings.next_step)
    except SystemExit as signalled:
        next_step = settings.next_step or ["To continue, repeat the command."]
        print("\nInterrupted.", *next_step, file=sys.stderr)
        return int(signalled.code or 0)


def main() -> NoReturn:
    prepare_process()
    os.umask(0o022)  # the services must be able to enter the directories
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # don't log each failed TLS handshake
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # shows each step at once through ssh
    with suppress(PermissionError):
        os.setgroups([])  # root's groups would still apply in `System.acting_as`
    with unwinding_on_signals():
        code = run_keydeck(sys.argv[1:], System())
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)  # gRPC's threads can prevent the interpreter from exiting
