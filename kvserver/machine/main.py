"""The command lines of `keydeck init`, `invite`, `join`, `certificate`, `restore` and `refresh`."""

from __future__ import annotations

import io
import os
import stat
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import click

from kvserver.client import CallFailed
from kvserver.machine import services
from kvserver.machine.addresses import client_urls
from kvserver.machine.applications import certificate_steps
from kvserver.machine.certificates import LIFETIME_SECONDS
from kvserver.machine.cluster import Cluster
from kvserver.machine.init import init_steps
from kvserver.machine.join import invite, join_steps
from kvserver.machine.machine import Machine
from kvserver.machine.refresh import refresh
from kvserver.machine.restore import Request, remaining_steps, restore_steps
from kvserver.machine.restore_sources import Source
from kvserver.machine.state import Invitation, parse_invitation, to_json
from kvserver.machine.steps import Step, print_steps, retry, run_steps
from kvserver.machine.system import System
from kvserver.platform.clock import local
from kvserver.tools.cli.arguments import CommandFailed, Settings, prepare_process, run
from kvserver.tools.cli.private_files import unwinding_on_signals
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


class MachineSettings(Settings):
    def __init__(self, system: System) -> None:
        super().__init__()
        self.system = system


class MachineCommand(click.Command):
    """A command whose function gets the `Machine` as its first argument."""

    def invoke(self, ctx: click.Context) -> None:
        """Run the command. Raises `CommandFailed` if the system is unsuitable, for example without
        systemd, or if a request to the cluster fails."""
        assert self.callback is not None
        ctx.obj.system.check()
        try:
            self.callback(Machine(ctx.obj.system), **ctx.params)
        except CallFailed as failure:
            raise CommandFailed(
                f"{failure_text(failure)}. Check the cluster with `kvctl doctor`, and repeat this "
                "command"
            ) from None


keydeck = click.Group("keydeck")
keydeck.command_class = MachineCommand


def _carry_out(machine: Machine, steps: list[Step], is_dry_run: bool) -> None:
    if is_dry_run:
        print_steps(steps)
    else:
        run_steps(steps)
        services.finish(machine)


@keydeck.command("init")
@click.argument("address", default="")
@NAME
@BACKUP
@DRY_RUN
def init_command(
    machine: Machine, address: str, name: str, backup_url: str, is_dry_run: bool
) -> None:
    """Create a cluster on this machine, with TLS, authentication and the console.

    ADDRESS is the IP address at which members and clients reach this machine. To add or move the
    backup later, repeat the command with --backup."""
    with machine.locked():
        _carry_out(machine, init_steps(machine, address, name, backup_url), is_dry_run)
    if not is_dry_run:
        print("To restore after the loss of all machines, keep this file in a safe place:")
        print("  keydeck invite > invitation.json")


@keydeck.command("invite")
@DRY_RUN
def invite_command(machine: Machine, is_dry_run: bool) -> None:
    """Write an invitation for `keydeck join` or `keydeck restore` to a pipe or a file.

    It has the keys of the cluster's CAs, so it gives access to all data. It doesn't expire."""
    invitation = invite(machine)
    if is_dry_run:
        print("The invitation would have the keys of both CAs, and these settings:")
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
@DRY_RUN
def join_command(machine: Machine, is_dry_run: bool, **options: str) -> None:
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
    help="sign in with a password, for clients of the JSON gateway such as Patroni and APISIX",
)
@DRY_RUN
def certificate_command(
    machine: Machine,
    name: str,
    prefixes: tuple[str, ...],
    output: str,
    uses_password: bool,
    is_dry_run: bool,
) -> None:
    """Give the application NAME a user, a role and a certificate, or renew its certificate."""
    invitation = invite(machine)
    cluster = Cluster(invitation.authorities, invitation.settings)
    retry(cluster.health)
    directory = Path(output or name).absolute()
    with cluster.leader() as client:
        steps = certificate_steps(
            machine, client, name, prefixes, directory, uses_password=uses_password
        )
        if is_dry_run:
            print_steps(steps)
            return
        run_steps(steps)
    expiry = local(machine.system.now() + LIFETIME_SECONDS)
    print(f"\nGive the application the files in {directory}.")
    print(f"  Endpoints  {client_urls(cluster.settings.addresses)}")
    if (directory / "password").exists():
        print(f"  Password   in {directory / 'password'}")
    print(f"  Expires    {expiry:%Y-%m-%d}; repeat this command to renew it")


@keydeck.command("restore")
@click.argument("source", default="", callback=refuse_empty)
@moment_options
@click.option(
    "--local",
    "is_local",
    is_flag=True,
    help="continue with this machine's data after a lost quorum",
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
@click.option("--yes", "-y", "is_confirmed", is_flag=True, help="don't ask for confirmation")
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
    is_confirmed: bool,
    is_dry_run: bool,
) -> None:
    """Replace a lost cluster by a new one on this machine. The other machines then join it.

    SOURCE is a continuous backup, a snapshot file or a data directory. By default, it is the
    backup of this machine's cluster. The command verifies the data, shows what will be lost, and
    asks for confirmation."""
    if not (invitation_path or machine.find_state()):
        raise CommandFailed(
            "this machine has never been a member: add --invitation with the saved output of "
            "`keydeck invite`. If you have none, run `keydeck init` first; all applications then "
            "need new certificates"
        )
    if is_local:
        if source:
            raise CommandFailed(
                "--local can't be combined with SOURCE: choose either --local or a source"
            )
        source = str(machine.data)
    request = Request(Source(source, at, rev, timeline), address, name, backup_url, is_dry_run)
    invitation = _read_invitation(invitation_path) if invitation_path else invite(machine)
    if invitation_path and not source:
        raise CommandFailed(
            "name the backup or the snapshot to restore, because the backup may have moved. On "
            f"{local(invitation.created_at):%Y-%m-%d}, it was: "
            f"{invitation.settings.backup_url or 'none'}"
        )
    with machine.locked():
        if steps := remaining_steps(machine, invitation, request):
            _carry_out(machine, steps, is_dry_run)
            return
        if is_local and not machine.has_data:
            raise CommandFailed(f"{machine.data} has no data: use another member, or a backup")
        with restore_steps(machine, invitation, request) as steps:
            if not (is_dry_run or is_confirmed):
                _require_confirmation()
            _carry_out(machine, steps, is_dry_run)


def _require_confirmation() -> None:
    print("Replace the cluster's data? [y/N] ", end="", flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CommandFailed("nothing was changed. To restore, answer y, or add --yes")


@keydeck.command("refresh")
@click.option("--no-wait", is_flag=True, help="do nothing if another command is running")
@DRY_RUN
def refresh_command(machine: Machine, no_wait: bool, is_dry_run: bool) -> None:
    """Renew this machine's certificates, and follow changes of the members.

    A timer runs this command every minute."""
    if is_dry_run:
        members = ", ".join(invite(machine).settings.addresses)
        print("Nothing was changed. Without --dry-run, certificates that expire soon are")
        print(f"renewed, and this machine's clients are pointed at {members}.")
        return
    with suppress(BlockingIOError), machine.locked(waits=not no_wait):
        refresh(machine)


def run_keydeck(arguments: Sequence[str], system: System) -> int:
    """Run a command, and return its exit code."""
    return run(keydeck, "keydeck", arguments, MachineSettings(system), lambda message: [])


def main() -> NoReturn:
    prepare_process()
    os.umask(0o022)  # the services must be able to enter the directories
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # don't log each failed TLS handshake
    os.environ.setdefault("TMPDIR", "/var/tmp")  # /tmp may be too small for a snapshot
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # shows each step at once through ssh
    try:
        with unwinding_on_signals():
            code = run_keydeck(sys.argv[1:], System())
    except SystemExit as signalled:
        print("\nInterrupted. To continue, repeat the command.", file=sys.stderr)
        code = int(signalled.code or 0)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)  # gRPC's threads can prevent the interpreter from exiting
