"""Keeps a member from running if a restore has replaced its cluster.

Machines that were given up as lost can return after a restore, and form a second cluster. So
`keydeck refresh --boot` asks the member's peers before the member starts. The member stays stopped
if a peer serves the restored cluster, unless another peer serves the old one, which is then in use.

A peer that doesn't respond may be off for good, so the member starts after a minute, and also if
the check fails. The timer then repeats the question until the member has reached a quorum.

No unit is disabled, and a member is stopped only once per boot. So `systemctl start` overrides the
check, and the next boot checks again."""

from __future__ import annotations

from pathlib import Path

from kvserver.machine.certificates import renew_certificates
from kvserver.machine.discovery import running_members, served_settings, serving_members
from kvserver.machine.machine import Machine
from kvserver.machine.services import BACKUP, MEMBER
from kvserver.platform.clock import SystemClock

ASK_SECONDS = 60.0
PAUSE_SECONDS = 1.0


def prepare_boot(machine: Machine) -> None:
    """Renew the certificates, and cancel the start of a member whose cluster was replaced."""
    renew_certificates(machine)
    if machine.system.is_running(MEMBER):
        return
    give_up_at = SystemClock.monotonic() + ASK_SECONDS
    while not _decide(machine):
        if SystemClock.monotonic() >= give_up_at:
            print("No peer could tell whether the cluster was restored, so the member starts.")
            return
        SystemClock.sleep(PAUSE_SECONDS)


def stop_replaced_member(machine: Machine) -> None:
    """Stop a member that is still waiting for its first quorum, if its cluster was replaced."""
    system = machine.system
    is_waiting = system.is_running(MEMBER) and not system.is_ready(MEMBER)
    if is_waiting and not _stop_marker(machine).exists():
        _decide(machine)


def _decide(machine: Machine) -> bool:
    """Ask the peers once, and stop the member if its cluster was replaced. Return False if their
    responses leave that open."""
    state = machine.state
    own_id = state.settings.cluster_id
    peers = {*state.settings.addresses, *machine.peer_addresses()} - {state.address}
    if not peers:
        return True
    serving = serving_members(state.authorities, peers)
    if own_id in serving.values():
        return True
    served = served_settings(state.authorities, serving) if serving else {}
    for address, settings in served.items():
        if own_id in settings.replaced_ids:
            print(
                f"The member doesn't start, because its cluster was restored on {address}. To use "
                "the restored cluster, run `keydeck join` here. To keep the old cluster, stop the "
                "restored cluster, and reboot this machine."
            )
            machine.system.cancel_start(MEMBER, BACKUP)
            _stop_marker(machine).touch()
            return True
    # A member that has started without a quorum reveals only its cluster ID.
    others = peers - set(served)
    return list(running_members(state.authorities, others).values()) == [own_id] * len(others)


def _stop_marker(machine: Machine) -> Path:
    """Return the file that exists if this boot has stopped the member. Each boot empties /run."""
    return machine.system.root / "run/keydeck.replaced"
