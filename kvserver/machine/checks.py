"""Checks a machine's name, address, ports, clock and data before `keydeck init`, `join` or
`restore` changes anything. A failed check raises `CommandFailed`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address

from kvserver.backup import Period, time_text
from kvserver.limits import REVISION_EPOCH_SECONDS, REVISIONS_PER_SECOND
from kvserver.machine import addresses
from kvserver.machine.machine import CONSOLE_USER, CONSOLE_USER_ID, Machine
from kvserver.machine.services import BACKUP, MEMBER
from kvserver.machine.state import Authorities, State
from kvserver.machine.validation import DIRECTORY_VARIABLES
from kvserver.tools.cli.arguments import CommandFailed

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
CLOCK_DIFFERENCE_SECONDS_MAX = 5.0
UNRECORDED_REVISIONS = 100_000
"""A margin for the writes of a lost cluster that its backup has missed."""
SET_THE_CLOCK = "Set the clocks, for example with `timedatectl set-ntp true`"


def checked_name(name: str) -> str:
    """Return the name of a member or a user. Raises `CommandFailed` if it is invalid."""
    if not NAME.fullmatch(name):
        raise CommandFailed(
            f"{name!r} is not a valid name; expected up to 63 letters, digits, dots, hyphens or "
            "underscores"
        )
    return name


def checked_address(machine: Machine, text: str) -> str:
    """Normalize an IP address. Raises `CommandFailed` unless it belongs to this machine."""
    own = machine.system.addresses()
    with suppress(ValueError):
        if str(ip_address(text)) in own:
            return str(ip_address(text))
    raise CommandFailed(
        f"{text} is not an IP address at which other machines can reach this one; this machine "
        f"has {', '.join(own) or 'none'}"
    )


def choose_name(machine: Machine, given: str, earlier: State | None) -> str:
    """Return the member's name: `given` by the user, else from the machine's `earlier` state, else
    the host name. Raises `CommandFailed` if the name is invalid."""
    if earlier and not given:
        return earlier.name
    return checked_name(given or machine.system.host_name())


def choose_address(machine: Machine, given: str, earlier: State | None, member: str) -> str:
    """Return this machine's address. The first available choice is used:

    1. the address `given` by the user;
    2. the address in the machine's `earlier` state, if the machine still has it;
    3. the local address that is used to connect to the address `member`.

    Raises `CommandFailed` if other machines can't reach this machine at the chosen address."""
    if earlier and not given and earlier.address in machine.system.addresses():
        return earlier.address
    return checked_address(machine, given or machine.system.address_towards(member))


def check_ports(machine: Machine, address: str, *, runs_console: bool) -> None:
    """Raise `CommandFailed` if another program uses a port that the services need."""
    wanted = [
        (MEMBER, address, addresses.CLIENT_PORT),
        (MEMBER, address, addresses.PEER_PORT),
        (MEMBER, address, addresses.METRICS_PORT),
    ]
    if runs_console:
        wanted.append((BACKUP, address, addresses.BACKUP_METRICS_PORT))
    for unit, host, port in wanted:
        if not (machine.system.is_port_free(host, port) or machine.system.is_running(unit)):
            raise CommandFailed(
                f"another program uses port {port} of {host}, which {unit} needs: stop it. "
                f"`ss -ltnp sport = {port}` shows which program it is"
            )


def check_backup_user(machine: Machine) -> None:
    """Raise `CommandFailed` if the backup's user can't have the same number here as on the other
    machines. Shared storage knows a file's owner only by its number."""
    other = machine.system.user_name(CONSOLE_USER_ID)
    if other not in ("", CONSOLE_USER):
        raise CommandFailed(
            f"the user {other} has the number {CONSOLE_USER_ID}, so it would own the cluster's "
            "backup: give it another number with `usermod --uid`"
        )
    if machine.system.user_id(CONSOLE_USER) not in (None, CONSOLE_USER_ID):
        raise CommandFailed(
            f"the user {CONSOLE_USER} must have the same number on all machines, because it owns "
            f"the backup: run `usermod --uid {CONSOLE_USER_ID} {CONSOLE_USER}`"
        )


def check_clock_is_after(machine: Machine, unix_time: float, event: str) -> None:
    """Raise `CommandFailed` if this machine's clock shows a time before a past `event`."""
    now = machine.system.now()
    if now < unix_time - CLOCK_DIFFERENCE_SECONDS_MAX:
        raise CommandFailed(
            f"this machine's clock shows {time_text(now)}, but {event} at {time_text(unix_time)}. "
            f"{SET_THE_CLOCK}"
        )


def check_clock_against_backup(machine: Machine, periods: Sequence[Period]) -> None:
    """Raise `CommandFailed` if this machine's clock is too far behind to restore a backup.

    A restore computes the new cluster's first revision from the clock. The clock is accepted in
    two cases:

    - That revision is safely above all revisions in the backup's `periods`. The backup's times are
      then ignored, because the clock that recorded them may have been ahead.
    - The clock shows a time after the backup's end."""
    last_used_revision = max(period.last_revision for period in periods) + UNRECORDED_REVISIONS
    if machine.system.now() <= REVISION_EPOCH_SECONDS + last_used_revision / REVISIONS_PER_SECOND:
        check_clock_is_after(machine, periods[-1].end, "the backup ends")


def check_replaceable(machine: Machine, authorities: Authorities) -> None:
    """Check that this machine's data may be replaced with data of the cluster with these CAs.

    Raises `CommandFailed` if a member of another cluster is running here, if `server.env` moves
    the member's files to another directory, or if a new machine fails `check_backup_user`."""
    if not machine.state_with(authorities):
        if machine.system.is_running(MEMBER):
            raise CommandFailed(
                "this machine runs a member of another cluster. If you no longer need that member, "
                "retire it with `keydeck leave`, or stop it if you have set it up by hand"
            )
        check_backup_user(machine)
        return
    for name in DIRECTORY_VARIABLES:
        if machine.variables("server").get(name):
            raise CommandFailed(
                f"{machine.etc}/server.env sets {name}, but this command needs the member's files "
                f"in {machine.data}. Stop the member, move its files back there (the WAL to "
                "member/wal) or mount their disk there, and then remove the line"
            )
