"""`keydeck refresh`, which a timer runs every minute on each member's machine.

- It renews the machine's certificates.
- It stores the user's edits of shared settings in the cluster, and fetches newer settings.
- It points kvctl, the console and the backup at the current members.
- It stops services that must no longer run here, for example after a restore on another machine.

It never starts a service that is stopped.
"""

from __future__ import annotations

from contextlib import suppress

from kvserver.client import CallFailed
from kvserver.machine import backups, services
from kvserver.machine.certificates import renew_certificates
from kvserver.machine.cluster import Cluster, find_settings, notify_replaced_cluster
from kvserver.machine.machine import Machine
from kvserver.machine.steps import NotYet


def refresh(machine: Machine) -> None:
    """Bring the machine up to date, and print what has changed. The cluster may be down."""
    for name in renew_certificates(machine):
        print(f"Renewed the certificate in {machine.etc / name}.")
    machine.set_variables("server", {"ETCD_INITIAL_CLUSTER": ""})  # left by an interrupted join
    state = machine.state
    settings = find_settings(state.authorities, state.settings, machine.peer_addresses())
    if settings.cluster_id != state.settings.cluster_id:
        # Stop this member, because old members that return after a restore could form a second
        # cluster for the same clients.
        reason = f"the cluster was restored on {settings.console_address}; use `keydeck join`"
        _stop(machine, reason, services.MEMBER, services.BACKUP, services.CONSOLE)
        return

    # The user edits the shared settings on the console's machine, in backup.env and server.env.
    # Store these edits in the cluster. If that fails, the next refresh tries again.
    backup = backups.configured_backup(machine, settings)
    changes: dict[str, object] = {} if backup == settings.backup else {"backup": backup}
    if state.is_finished and settings.console_address == state.address:
        changes["server_variables"] = services.shared_server_variables(machine)
    with suppress(NotYet, CallFailed):
        settings = Cluster(state.authorities, settings).publish(**changes)
        notify_replaced_cluster(state.authorities, settings)
    if settings.backup != backup:
        # The cluster hasn't stored the edit of backup.env, so the steps below would overwrite it.
        return
    machine.update(settings=settings)

    if services.write_units(machine):
        machine.system.run("systemctl", "daemon-reload")
        print("Updated the systemd units.")
    for unit in services.configure_clients(machine):
        machine.system.run("systemctl", "try-restart", "--no-block", unit)
        print(f"Gave {unit} the cluster's current members and settings.")
    if not machine.state.runs_console:
        reason = f"it now runs on {settings.console_address}"
        _stop(machine, reason, services.BACKUP, services.CONSOLE)


def _stop(machine: Machine, reason: str, *units: str) -> None:
    for unit in units:
        if machine.system.is_running(unit) or machine.system.is_enabled(unit):
            print(f"Stopping {unit}, because {reason}.")
            machine.system.stop(unit)
