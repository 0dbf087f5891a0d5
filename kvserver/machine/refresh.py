"""`keydeck refresh`, which a timer runs every minute on each member's machine.

- It repeats the boot check while the member is waiting for its first quorum (`boot.py`).
- It renews the machine's certificates.
- After an upgrade, it installs the new release's systemd units and server settings.
- It stores the user's edits of shared settings in the cluster, and fetches newer settings.
- It points kvctl, the console and the backup at the current members.
- It stops the console and the backup after `keydeck join --replace` has moved them elsewhere.

It follows only the machine's own cluster. It never stops a member that has served clients, and
never starts a service.
"""

from __future__ import annotations

from dataclasses import replace

from kvserver.client import CallFailed
from kvserver.machine import backups, services
from kvserver.machine.boot import stop_replaced_member
from kvserver.machine.certificates import renew_certificates
from kvserver.machine.cluster import Cluster
from kvserver.machine.discovery import find_settings
from kvserver.machine.machine import Machine
from kvserver.machine.steps import NotYet


def refresh(machine: Machine) -> None:
    """Bring the machine up to date, and print what has changed. The cluster may be down. Raises
    `InvalidSetting` if the user's edit of a settings file can't be shared."""
    stop_replaced_member(machine)
    _renew_certificates(machine)
    machine.set_variables("server", {"ETCD_INITIAL_CLUSTER": ""})  # left by an interrupted join
    _follow_upgrade(machine)

    state = machine.state
    settings = find_settings(state.authorities, state.settings, machine.peer_addresses())
    # The user edits the shared settings on the console machine, in backup.env and server.env.
    edits = {}
    if settings.console_address == state.address:
        edits["backup"] = backups.configured_backup(machine, settings)
        edits["server_variables"] = services.shared_server_variables(machine)
    try:
        settings = Cluster(state.authorities, settings).publish(**edits)
    except (NotYet, CallFailed) as failure:
        print(f"The settings weren't compared with the cluster's: {failure}.")
        return

    for unit, action in services.save_state(machine, replace(state, settings=settings)).items():
        machine.system.run("systemctl", action, "--no-block", unit)
        print(f"Gave {unit} the cluster's current members and settings.")
    _renew_certificates(machine)  # the aliases may have changed
    if not machine.state.runs_console:
        for unit in (services.BACKUP, services.CONSOLE):
            if machine.system.is_running(unit) or machine.system.is_enabled(unit):
                print(f"Stopping {unit}, because it now runs on {settings.console_address}.")
                machine.system.stop(unit)


def _follow_upgrade(machine: Machine) -> None:
    if services.write_units(machine):
        machine.system.run("systemctl", "daemon-reload")
        if machine.system.is_enabled(services.TIMER):
            # This also enables the units in the timer's `Also=`, which may be new.
            machine.system.run("systemctl", "enable", services.TIMER)
        print("Updated the systemd units.")
    for name in services.add_later_server_variables(machine):
        print(f"Added {name} to {machine.etc}/server.env. It applies when the member restarts.")


def _renew_certificates(machine: Machine) -> None:
    for name in renew_certificates(machine):
        print(f"Renewed the certificate in {machine.etc / name}.")
