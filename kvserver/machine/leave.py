"""`keydeck leave`: retires this machine.

It removes the member from the cluster, stops the services, sets the data aside, and deletes the
keys. The state file is deleted last, so that an interrupted command can be repeated."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kvserver.admin.health.doctor_checks import examine_links
from kvserver.admin.health.membership_plan import plan_remove, removal_warning
from kvserver.admin.health.model import Health, MemberHealth
from kvserver.client import Client
from kvserver.machine import services
from kvserver.machine.addresses import address_of, described
from kvserver.machine.cluster import Cluster
from kvserver.machine.discovery import REQUEST_SECONDS, find_settings, root_config
from kvserver.machine.machine import Machine
from kvserver.machine.steps import Step, retry
from kvserver.tools.cli.arguments import CommandFailed


@dataclass(frozen=True, slots=True)
class Departure:
    """The plan of `keydeck leave`. The user confirms its `effects`, and `notes` say what to do
    afterwards."""

    steps: list[Step]
    effects: list[str]
    notes: list[str]


def plan_leave(machine: Machine, *, is_forced: bool) -> Departure:
    """Check the cluster, and plan `keydeck leave`. Raises `CommandFailed` if the cluster may still
    need this member. With `is_forced`, a cluster without a quorum doesn't prevent leaving."""
    state = machine.state
    settings = find_settings(state.authorities, state.settings, machine.peer_addresses())
    addresses = {*settings.addresses, *machine.peer_addresses()}
    with Client(root_config(state.authorities, sorted(addresses))) as client:
        health = examine_links(client, REQUEST_SECONDS, settings.cluster_id)
    own = _own_member(machine, health)
    if own and own.is_running and state.address not in machine.system.addresses():
        effect = (
            f"The member {state.name} runs at {state.address}, which isn't this machine's address. "
            "It stays in the cluster; only this machine's copy is retired."
        )
        return Departure(_local_steps(machine), [effect, *_losses(machine)], _old_keys(machine))
    steps = []
    effects = [f"This retires the member {state.name} ({state.address})."]
    if health.has_quorum and health.has_member_list:
        voters = {address_of(row.member) for row in health.rows if not row.member.is_learner}
        if own and voters != {state.address}:
            check_removal(health, own)
            if warning := removal_warning(health, own.member.id):
                effects.append(f"Warning: {warning}.")
            remove = partial(_remove, machine, Cluster(state.authorities, settings), own.member.id)
            steps.append(Step(f"Remove {described(own.member)} from the cluster", remove))
    else:
        voters = addresses
        if state.address in settings.addresses and len(voters) > 1 and not is_forced:
            raise CommandFailed(
                "no quorum of the cluster responds, so this member can't be removed, and the "
                "cluster may need it. Check the network, and start the stopped members. If the "
                "member was already removed, or the cluster was replaced, add --force"
            )
    others = sorted(voters - {state.address})
    if not others:
        effects.append("This is the last member, so retiring it shuts down the cluster.")
    effects += _losses(machine)
    if not (others and health.has_quorum):
        effects.append(
            "  - the private keys of the CAs. Unless another machine or a saved invitation has "
            "them, all applications will need new certificates"
        )
    notes = []
    if others and settings.console_address == state.address:
        notes.append(
            "The console and the backup ran here. To start them again, run `keydeck init` on "
            f"{' or '.join(others)}."
        )
    if health.has_quorum and 0 < len(others) < 3:
        notes.append("The cluster has fewer than three members, so it survives no failure.")
    return Departure([*steps, *_local_steps(machine)], effects, [*notes, *_old_keys(machine)])


def _local_steps(machine: Machine) -> list[Step]:
    return [
        Step("Stop the services, and remove their units", partial(services.uninstall, machine)),
        Step(f"Move the data to {machine.old_data}", machine.set_data_aside),
        Step(f"Delete the TLS keys and settings in {machine.etc}", machine.delete_keys),
    ]


def _losses(machine: Machine) -> list[str]:
    lines = [
        f"Its data is moved to {machine.old_data}, but these can't be recovered:",
        f"  - the certificates and settings in {machine.etc}, including your changes",
    ]
    if machine.variables("console"):
        lines.append(
            "  - the console's encryption key, which its saved credentials and alert recipients "
            "need"
        )
    return lines


def _old_keys(machine: Machine) -> list[str]:
    return [
        f"{directory} has the TLS keys of an earlier cluster. Delete it if it is unused."
        for directory in machine.old_settings()
    ]


def _own_member(machine: Machine, health: Health) -> MemberHealth | None:
    """Return this machine's member, or None if it was removed. If the machine's address has
    changed, a successor may have the old address, so the member's ID decides."""
    address = machine.state.address
    record = machine.member_record()
    for row in health.rows:
        if record and row.member.id == record.member_id:
            return row
        if address_of(row.member) == address and address in machine.system.addresses():
            return row
    return None


def check_removal(health: Health, row: MemberHealth) -> None:
    """Raise `CommandFailed` if removing a member would endanger the quorum."""
    for check in plan_remove(health, row).unmet:
        if check.is_required:
            raise CommandFailed(
                f"{row.member.label} can't leave now. {check.text}. See `kvctl doctor`"
            )


def _remove(machine: Machine, cluster: Cluster, member_id: int) -> None:
    # Save the current addresses first. They lead to the cluster after this member has stopped.
    services.save_settings(machine, retry(cluster.publish))
    retry(partial(cluster.remove_member, member_id))
    services.save_settings(machine, retry(cluster.publish))
