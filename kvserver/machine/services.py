"""Configures and starts a machine's systemd services, for `keydeck init`, `join`, `restore` and
`refresh`.

Every machine runs a member. One machine, the "console machine", also runs the console and the
backup. Each service reads its variables from a file in /etc/keydeck, such as `server.env`.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path

from kvserver.client import Endpoint
from kvserver.machine import backups
from kvserver.machine.addresses import (
    BACKUP_METRICS_PORT,
    CONSOLE_PORT,
    METRICS_PORT,
    client_urls,
    peer_url,
)
from kvserver.machine.certificates import renew_certificates
from kvserver.machine.cluster import observe
from kvserver.machine.machine import SERVER_USER, Machine
from kvserver.machine.state import Settings, State
from kvserver.machine.steps import POLL_SECONDS, NotYet, Step, retry
from kvserver.machine.system import PROGRAMS
from kvserver.machine.validation import is_server_variable
from kvserver.platform.clock import SystemClock
from kvserver.tools.cli.arguments import CommandFailed

UNITS = Path(__file__).parent / "systemd"
MEMBER = "keydeck.service"
CONSOLE = "keydeck-console.service"
BACKUP = "keydeck-backup.service"
TIMER = "keydeck-refresh.timer"
BOOT_CHECK = "keydeck-boot.service"
RESTART = "try-restart"
RELOAD = "try-reload-or-restart"
"""`RESTART` and `RELOAD` are commands of `systemctl`. Neither starts a unit that is stopped."""
FIRST_BACKUP_SECONDS = 120.0
LATER_SERVER_VARIABLES = {"ETCD_GATEWAY_CERT_AUTH": "true"}
"""The variables of `server.env` that some earlier releases didn't set. The first `keydeck refresh`
after the upgrade adds them, so they must not change what works without them."""
BACKUP_DIRECTORY_UNIT = """\
[Unit]
After=remote-fs.target

[Service]
ReadWritePaths="-{directory}"
ExecStartPre=sh -c 'test -d "$$BACKUP_URL" || ! echo "$$BACKUP_URL is missing: mount its storage"'
"""
BACKUP_DROP_IN = f"{BACKUP}.d/directory.conf"
MEMBER_DROP_IN = f"{MEMBER}.d/directory.conf"
LINKED_DATA_UNIT = """\
[Service]
StateDirectory=
ReadWritePaths=/var/lib/keydeck/server
"""
"""The drop-in for a data directory that is a link, which systemd refuses as a StateDirectory."""


# Settings


def server_variables(etc: Path, name: str, address: str) -> dict[str, str]:
    """Return the variables that `init`, `join` and `restore` set in `server.env`. A variable with
    the value "" is removed from the file."""
    return {
        "ETCD_NAME": name,
        "ETCD_LISTEN_CLIENT_URLS": client_urls([address]),
        "ETCD_ADVERTISE_CLIENT_URLS": client_urls([address]),
        "ETCD_LISTEN_PEER_URLS": peer_url(address),
        "ETCD_INITIAL_ADVERTISE_PEER_URLS": peer_url(address),
        "ETCD_LISTEN_METRICS_URLS": str(Endpoint(address, METRICS_PORT)),
        "ETCD_INITIAL_CLUSTER_STATE": "existing",
        "ETCD_INITIAL_CLUSTER": "",
        "ETCD_FORCE_NEW_CLUSTER": "",
        "ETCD_CERT_FILE": f"{etc}/server/tls.crt",
        "ETCD_KEY_FILE": f"{etc}/server/tls.key",
        "ETCD_TRUSTED_CA_FILE": f"{etc}/server/ca.crt",
        "ETCD_CLIENT_CERT_AUTH": "true",
        "ETCD_PEER_CERT_FILE": f"{etc}/peer/tls.crt",
        "ETCD_PEER_KEY_FILE": f"{etc}/peer/tls.key",
        "ETCD_PEER_TRUSTED_CA_FILE": f"{etc}/peer/ca.crt",
        "ETCD_PEER_CLIENT_CERT_AUTH": "true",
        **LATER_SERVER_VARIABLES,
    }


def add_later_server_variables(machine: Machine) -> list[str]:
    """Add the missing `LATER_SERVER_VARIABLES` to `server.env`, and return their names. This
    happens only once, because afterwards a missing variable is one that the user has removed."""
    present = machine.variables("server")
    # Without any variable, an interrupted command hasn't written the file yet.
    if machine.state.has_later_variables or not present:
        return []
    missing = {name: text for name, text in LATER_SERVER_VARIABLES.items() if name not in present}
    machine.set_variables("server", missing)
    machine.update(has_later_variables=True)
    return list(missing)


def shared_server_variables(machine: Machine) -> dict[str, str]:
    """Return the variables of `server.env` that new members should have too."""
    state = machine.state
    variables = machine.variables("server")
    if not variables:  # an interrupted command hasn't written the file yet
        return state.settings.server_variables
    own = {
        *server_variables(machine.etc, state.name, state.address),
        "ETCD_LISTEN_CLIENT_HTTP_URLS",
    }
    return {
        name: value
        for name, value in variables.items()
        if is_server_variable(name) and name not in own
    }


def client_variables(etc: Path, user: str, endpoints: str) -> dict[str, str]:
    return {
        "ETCDCTL_ENDPOINTS": endpoints,
        "ETCDCTL_CACERT": f"{etc}/{user}/ca.crt",
        "ETCDCTL_CERT": f"{etc}/{user}/tls.crt",
        "ETCDCTL_KEY": f"{etc}/{user}/tls.key",
    }


def save_state(machine: Machine, state: State) -> dict[str, str]:
    """Save the machine's state, and point kvctl, the console and the backup at its cluster. Return
    the units whose settings have changed, each with what it needs: `RESTART` or `RELOAD`."""
    # Write `backup.env` first. If it were older than the state, it would count as the user's edit.
    changed = _configure_clients(machine, state)
    machine.save(state)
    return changed


def save_settings(machine: Machine, settings: Settings) -> None:
    save_state(machine, replace(machine.state, settings=settings))


def _configure_clients(machine: Machine, state: State) -> dict[str, str]:
    settings = state.settings
    endpoints = client_urls(settings.addresses)
    proxy = backups.proxy_in(os.environ) if settings.backup_url.startswith("s3:") else {}
    if not proxy.items() <= machine.variables("kvctl").items():
        print(f"  Saving this shell's proxy for S3 in {machine.etc}.")
    # `kvctl doctor` and the console check the backup, and look for a second cluster.
    members = {
        "KEYDECK_ENDPOINTS": endpoints,
        "KEYDECK_FORMER_ENDPOINTS": client_urls(settings.former_addresses),
    }
    monitored = {
        "KEYDECK_CLUSTER_ID": f"{settings.cluster_id:x}",
        "KEYDECK_CONSOLE_ADDRESS": settings.console_address,
        "KEYDECK_BACKUP_URL": settings.backup_url,
        **backups.credentials_in(settings.backup),
        **proxy,
    }
    kvctl = client_variables(machine.etc, "root", endpoints)
    _replace_shared_variables(machine, "kvctl", kvctl | members | monitored)
    if not state.runs_console:
        return {}
    changed = {}
    # A restart would interrupt the console's jobs. A reload doesn't update the former endpoints,
    # but only a restore adds any, and a restore restarts the console.
    if machine.set_variables("console", members):
        changed[CONSOLE] = RELOAD
    console = {"KEYDECK_CLUSTER_CERTIFICATES": f"{machine.etc}/console"}
    if _replace_shared_variables(machine, "console", console | monitored):
        changed[CONSOLE] = RESTART
    backup = settings.backup | proxy | client_variables(machine.etc, "backup", endpoints)
    backup["BACKUP_METRICS"] = Endpoint(state.address, BACKUP_METRICS_PORT).target
    if _replace_shared_variables(machine, "backup", backup) and settings.backup:
        changed[BACKUP] = RESTART
    return changed


def _replace_shared_variables(machine: Machine, program: str, variables: dict[str, str]) -> bool:
    """Set variables, and remove the backup's other shared variables, such as old credentials."""
    old = dict.fromkeys(backups.shared_variables(machine.variables(program)), "")
    return machine.set_variables(program, old | variables)


def write_units(machine: Machine) -> bool:
    """Write this installation's units, and return whether any has changed."""
    changes = [
        _write_unit(machine, path.name, path.read_text().replace("/opt/keydeck/bin", str(PROGRAMS)))
        for path in UNITS.glob("keydeck*")
    ]
    return any(changes)


def _write_unit(machine: Machine, name: str, text: str) -> bool:
    header = "# `keydeck` overwrites this file. To change it, use `systemctl edit`.\n"
    return machine.write(machine.units / name, header + text, 0o644)


def _backup_directory_drop_in(backup: Mapping[str, str]) -> str:
    """Return the systemd drop-in that lets the backup write to its directory, or "" if it has none.

    While the storage isn't mounted, the service fails with a message that says so."""
    directory = backups.directory_of(backup)
    if directory is None:
        return ""
    escaped = str(directory).replace("%", "%%")
    return BACKUP_DIRECTORY_UNIT.format(directory=escaped)


# Steps


def leave_other_cluster(machine: Machine, state: State) -> list[Step]:
    """Return the step that sets aside the settings of a cluster with other CAs. The list is empty
    if the machine has no such settings."""
    if machine.state_with(state.authorities) or not machine.has_settings:
        return []

    def leave() -> None:
        for unit in (TIMER, BACKUP, CONSOLE, MEMBER):
            machine.system.stop(unit)
        machine.set_settings_aside()

    return [Step(f"Move the other cluster's settings to {machine.etc}.until-TIME", leave)]


def install(machine: Machine, state: State) -> Step:
    """Return the step that saves `state`, and prepares the services."""

    def run() -> None:
        save_state(machine, state)
        # The user may have created this directory, with a umask that excludes the services.
        machine.etc.chmod(machine.etc.stat().st_mode | stat.S_IXOTH)
        own = server_variables(machine.etc, state.name, state.address)
        machine.set_variables("server", state.settings.server_variables | own)
        create_users(machine)
        if machine.data.is_symlink():
            machine.hand_over(machine.data, SERVER_USER)
            _write_unit(machine, MEMBER_DROP_IN, LINKED_DATA_UNIT)
        renew_certificates(machine)
        write_units(machine)
        machine.system.run("systemctl", "daemon-reload")
        machine.system.start(TIMER)

    return Step(f"Write certificates and settings to {machine.etc}, and install the units", run)


def create_users(machine: Machine) -> None:
    users = machine.system.root / "etc/sysusers.d/keydeck.conf"
    machine.write(users, (UNITS / "sysusers.conf").read_text(), 0o644)
    machine.system.run("systemd-sysusers", users)


def uninstall(machine: Machine) -> None:
    """Stop all services, and delete their units."""
    for unit in (TIMER, BOOT_CHECK, BACKUP, CONSOLE, MEMBER):
        machine.system.stop(unit)
    for name in (BACKUP_DROP_IN, MEMBER_DROP_IN, *(path.name for path in UNITS.glob("keydeck*"))):
        (machine.units / name).unlink(missing_ok=True)
    machine.system.run("systemctl", "daemon-reload")


def start(machine: Machine, unit: str) -> None:
    """Start a service, and wait until it is ready. Raises `CommandFailed` if the service exits."""
    machine.system.start(unit)
    while not machine.system.is_ready(unit):
        check_alive(machine, unit)  # systemd ends a start that takes too long
        SystemClock.sleep(POLL_SECONDS)


def check_alive(machine: Machine, unit: str) -> None:
    """Raise `CommandFailed`, with the end of the service's log, if the service has exited."""
    if machine.system.has_exited(unit):
        raise CommandFailed(
            f"{unit} has stopped. Its log ends with:\n{machine.system.last_log_lines(unit)}"
        )


def console_machine_steps(machine: Machine, backup: Mapping[str, str]) -> list[Step]:
    """Return the steps that start the console and the backup."""
    steps = [Step("Start the console", partial(_start_console, machine))]
    if backup:
        text = f"Start the backup to {backup['BACKUP_URL']}"
        steps.append(Step(text, partial(start_backup, machine)))
    return steps


def _wait_for_previous_writer(machine: Machine, backup: Mapping[str, str]) -> None:
    """Wait until the replaced machine stops writing to the backup. The next run of `keydeck
    refresh` on that machine stops its backup service."""

    def check() -> None:
        if backups.is_being_recorded(machine, backup):
            raise NotYet(
                f"another machine still writes to {backup['BACKUP_URL']}: run `systemctl disable "
                "--now keydeck-backup` there"
            )

    if backups.is_being_recorded(machine, backup):
        print("  Waiting for the replaced machine to stop its backup. This can take a minute.")
        retry(check, FIRST_BACKUP_SECONDS)


def start_backup(machine: Machine) -> None:
    """Give the backup access to its location, and start it. `backups.chosen_backup` must have
    checked the location. Raises `CommandFailed` if the service exits."""
    settings = machine.state.settings
    machine.system.stop(BACKUP)
    _wait_for_previous_writer(machine, settings.backup)
    if backups.is_on_own_disk(machine, settings.backup):
        print("  Warning: The backup is on this machine's own disk, and would be lost with it.")
    _write_unit(machine, BACKUP_DROP_IN, _backup_directory_drop_in(settings.backup))
    machine.system.run("systemctl", "daemon-reload")
    started = SystemClock.wall()
    machine.system.start(BACKUP)
    if observe(machine.state.authorities, [machine.state.address], settings.cluster_id).is_corrupt:
        print("  The backup begins when the CORRUPT alarm is disarmed. Compare the hashes first.")
        return

    def check_progress() -> None:
        periods = backups.catalog_of(machine, settings.backup).periods
        if any(
            period.cluster_id == settings.cluster_id and period.end > started for period in periods
        ):
            return
        check_alive(machine, BACKUP)
        raise NotYet("The backup hasn't caught up yet; see `journalctl -u keydeck-backup`.")

    try:
        retry(check_progress, FIRST_BACKUP_SECONDS)
    except NotYet as problem:
        print(f"  {problem}")


def _start_console(machine: Machine) -> None:
    machine.system.stop(CONSOLE)
    is_free = partial(machine.system.is_port_free, "127.0.0.1")
    if "CONSOLE_PORT" not in machine.variables("console") and not is_free(CONSOLE_PORT):
        port = next(filter(is_free, count(CONSOLE_PORT)))
        print(f"  Port {CONSOLE_PORT} is in use, so the console gets port {port}.")
        machine.set_variables("console", {"CONSOLE_PORT": str(port)})
    start(machine, CONSOLE)
    # Create and print the first password here. If the service printed it, the password would stay
    # in the journal.
    shown = machine.console_data / "console/first-password-shown"
    if not shown.exists():
        variables = {"KEYDECK_DATA_DIR": str(machine.console_data), **machine.variables("console")}
        output = machine.system.run(PROGRAMS / "keydeck", "reset-password", variables=variables)
        print(f"  {output.splitlines()[0]}")
        print("  This console is new, and has no alert recipients. Add them under Alerts.")
        with machine.as_owner_of(machine.console_data):
            shown.parent.mkdir(parents=True, exist_ok=True)
            shown.touch()


def finish(machine: Machine) -> None:
    """Record that the command has ended, and print the result and what to do next."""
    machine.update(is_finished=True)
    state = machine.state
    settings = state.settings
    console = f"on {settings.console_address}"
    backup = settings.backup_url or "none; add one with `keydeck init --backup URL`"
    if state.runs_console:
        port = machine.variables("console").get("CONSOLE_PORT", CONSOLE_PORT)
        tunnel = f"ssh -L {port}:127.0.0.1:{port} {state.address}"
        console = f"http://127.0.0.1:{port}, through `{tunnel}`"
        if settings.backup and not machine.system.is_enabled(BACKUP):
            backup = f"not running; when {backup} can be used again, run `keydeck init` here"
    print(f"\n{state.name} is a member of the cluster {settings.cluster_id:x}.")
    print(f"  Endpoints  {client_urls(settings.addresses)}")
    print(f"  Console    {console}")
    print(f"  Backup     {backup}")
    if len(settings.addresses) < 3:
        print("It takes three members to survive a failure. To add one, run this on a member:")
        print("  keydeck invite | ssh ADDRESS keydeck join")
