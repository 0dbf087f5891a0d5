"""`keydeck refresh --boot`, which runs once at each boot, before the member starts.

Machines that were given up as lost can return after a restore, and form a second cluster. So a
member doesn't start if one of its peers now serves the restored cluster. It does start while an old
peer runs, because the old cluster may be in use. Nothing is stored or disabled: the next boot
checks again, and `systemctl start` always works."""

from __future__ import annotations

from kvserver.machine.certificates import renew_certificates
from kvserver.machine.discovery import running_members, served_settings
from kvserver.machine.machine import Machine
from kvserver.machine.services import BACKUP, MEMBER


def prepare_boot(machine: Machine) -> None:
    """Renew the certificates, and cancel the start of a member whose cluster was replaced."""
    renew_certificates(machine)
    state = machine.state
    own_id = state.settings.cluster_id
    peers = {*state.settings.addresses, *machine.peer_addresses()} - {state.address}
    running = running_members(state.authorities, peers)
    if not running or own_id in running.values() or machine.system.is_running(MEMBER):
        return
    for address, settings in served_settings(state.authorities, running).items():
        if own_id in settings.replaced_ids:
            print(
                f"The member doesn't start, because its cluster was restored on {address}. To use "
                "the restored cluster, run `keydeck join` here. To keep the old cluster, stop the "
                "restored cluster, and reboot this machine."
            )
            machine.system.cancel_start(MEMBER, BACKUP)
            return
