"""Starts a new cluster with one member, for `keydeck init` and `keydeck restore`.

The order of the steps makes it safe to repeat an interrupted command:
1. The command prepares a complete data directory under `Machine.new_data`.
2. It saves the machine's `State` with the new cluster's ID. From then on, a repeated command uses
   the prepared directory instead of building another.
3. It sets any old data aside, moves the prepared directory into place, and starts the member.
"""

from __future__ import annotations

import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path

from kvserver.machine import backups, services
from kvserver.machine.addresses import peer_url
from kvserver.machine.cluster import Cluster
from kvserver.machine.machine import SERVER_USER, Machine, move
from kvserver.machine.state import State
from kvserver.machine.steps import Step, retry
from kvserver.membership import cluster_id
from kvserver.storage.bbolt.restore import NewCluster, random_token


def new_cluster(name: str, address: str) -> NewCluster:
    return NewCluster(name, {name: (peer_url(address),)}, random_token())


def id_of(cluster: NewCluster) -> int:
    return cluster_id([cluster.local_id])


def prepared_directory(machine: Machine, cluster_id: int) -> Path:
    return machine.new_data / f"{cluster_id:x}"


def is_prepared(machine: Machine, state: State) -> bool:
    """Whether a new data directory for the cluster in `state` exists, and isn't in use yet."""
    return (prepared_directory(machine, state.settings.cluster_id) / "member").exists()


def resumed(machine: Machine, state: State, backup_url: str) -> State:
    """Return the state with which an interrupted command continues.

    The result includes what the user has corrected since: edits of `server.env`, and another
    `backup_url`. Raises `CommandFailed` or `TargetError` if that backup location is unusable."""
    settings = state.settings
    if machine.variables("server"):
        settings = replace(settings, server_variables=services.shared_server_variables(machine))
    if backup_url:
        backup = backups.chosen_backup(machine, settings.backup, backup_url, {settings.cluster_id})
        settings = replace(settings, backup=backup)
    return replace(state, settings=settings)


def make_parent_directories(machine: Machine) -> None:
    machine.data.mkdir(mode=0o700, parents=True, exist_ok=True)
    machine.new_data.mkdir(exist_ok=True)


def founding_steps(machine: Machine, state: State) -> list[Step]:
    """Return the steps from a prepared data directory to a running cluster."""
    text = "Start the member"
    if machine.has_data and state.command != "init":
        text = f"Set the old data aside in {machine.old_data}, and start the member"
    return [
        *services.leave_other_cluster(machine, state),
        services.install(machine, state),
        Step(text, partial(_start_member, machine)),
        Step(
            "Enable authentication, and store the cluster's settings",
            partial(_enable_auth_and_publish, machine),
        ),
        *services.console_machine_steps(machine, state.settings.backup),
    ]


def _start_member(machine: Machine) -> None:
    state = machine.state
    if is_prepared(machine, state):
        for unit in (services.BACKUP, services.MEMBER):
            machine.system.stop(unit)
        machine.set_data_aside()
        machine.hand_over(machine.data, SERVER_USER)
        prepared = prepared_directory(machine, state.settings.cluster_id)
        move(prepared / "member", machine.data / "member")
    shutil.rmtree(machine.new_data, ignore_errors=True)
    services.start(machine, services.MEMBER)


def _enable_auth_and_publish(machine: Machine) -> None:
    state = machine.state
    cluster = Cluster(state.authorities, state.settings)
    if len(state.settings.addresses) == 1:
        retry(cluster.disarm_alarms_of_former_members)
    retry(cluster.enable_authentication)
    retry(lambda: cluster.publish(console_address=state.address, backup=state.settings.backup))
    machine.update(settings=cluster.settings)
