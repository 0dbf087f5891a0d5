"""`keydeck init`. Its effect depends on the state of the machine:

- On a new machine, it creates a cluster with one member.
- After an interrupted `init`, it finishes the work.
- On a member, it sets up the console and the backup again, for example to move the backup.
"""

from __future__ import annotations

import tempfile
from contextlib import closing
from functools import partial

from kvserver.limits import BACKEND_MAP_BYTES_MIN, REVISION_EPOCH_SECONDS
from kvserver.machine import backups, checks, founding, services
from kvserver.machine.cluster import Cluster, find_settings
from kvserver.machine.machine import Machine
from kvserver.machine.state import Authorities, Settings, State
from kvserver.machine.steps import Step, retry
from kvserver.storage.backend.lmdb import LmdbBackend
from kvserver.storage.bbolt.importer import Importer
from kvserver.storage.bbolt.restore import NewCluster, restore
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import RealFileSystem
from kvserver.tls.authority import new_authority
from kvserver.tools.cli.arguments import CommandFailed

DEFAULT_VARIABLES = {"ETCD_AUTO_COMPACTION_RETENTION": "24h"}


def init_steps(
    machine: Machine, address: str = "", name: str = "", backup_url: str = ""
) -> list[Step]:
    """Check the machine, and return the steps of `keydeck init`. An argument is "" if the user
    didn't give it. Raises `CommandFailed` if a check fails."""
    state = machine.find_state()
    if state is None:
        return _new_cluster_steps(machine, address, name, backup_url)
    if address not in ("", state.address) or name not in ("", state.name):
        raise CommandFailed(
            f"this machine is already the member {state.name} at {state.address}. To give it "
            f"another name or address, use `keydeck join --replace {state.name}`"
        )
    if not (state.is_finished or state.command.startswith("init")):
        raise CommandFailed(f"`keydeck {state.command}` hasn't finished here: repeat it first")
    if not (machine.has_data or founding.is_prepared(machine, state)):
        raise CommandFailed(
            f"this machine already belongs to a cluster, but {machine.data} has no data. If a "
            "disk isn't mounted, mount it. If the other members have a quorum, use `keydeck join "
            f"--replace {state.name}`, and otherwise `keydeck restore`"
        )
    if state.command == "init" and not state.is_finished:
        return _remaining_steps(machine, state, backup_url)
    return _reconfiguration_steps(machine, state, backup_url)


def _new_cluster_steps(machine: Machine, address: str, name: str, backup_url: str) -> list[Step]:
    if machine.has_data or machine.has_settings or machine.system.is_running(services.MEMBER):
        raise CommandFailed(
            f"this machine already has a member's data or settings, in {machine.data} or "
            f"{machine.etc}. To create a new cluster, stop that member, and move both away"
        )
    if not address:
        own = ", ".join(machine.system.addresses()) or "none"
        raise CommandFailed(f"init needs this machine's IP address; the machine has {own}")
    address = checks.checked_address(machine, address)
    name = checks.choose_name(machine, name, None)
    checks.check_ports(machine, address, runs_console=True)
    # Reject a clock that shows a time before 2025. A later restore would fail with such a clock,
    # because it computes its revision from the seconds since the start of that year.
    checks.check_clock_is_after(machine, REVISION_EPOCH_SECONDS, "Keydeck's revisions begin")
    backup = backups.chosen_backup(machine, {}, backup_url, set())

    now = machine.system.now()
    cluster = founding.new_cluster(name, address)
    settings = Settings(founding.id_of(cluster), now, [address], address, backup, DEFAULT_VARIABLES)
    authorities = Authorities(
        client=new_authority(f"client CA {settings.cluster_id:x}", now),
        peer=new_authority(f"peer CA {settings.cluster_id:x}", now),
    )
    state = State(authorities, settings, name, address, "init")
    return [
        Step(
            f"Create a cluster with {name} ({address})",
            partial(_prepare_data_directory, machine, cluster),
        ),
        *founding.founding_steps(machine, state),
    ]


def _prepare_data_directory(machine: Machine, cluster: NewCluster) -> None:
    """Create the first member's data directory, by restoring an empty database."""
    founding.make_parent_directories(machine)
    target = DataDir.at(str(founding.prepared_directory(machine, founding.id_of(cluster))))
    with tempfile.TemporaryDirectory(dir=machine.new_data) as directory:
        with closing(LmdbBackend(f"{directory}/db", BACKEND_MAP_BYTES_MIN)) as backend:
            Importer(backend).flush()
        restore(RealFileSystem(), f"{directory}/db", target, cluster, skip_hash_check=True)


def _remaining_steps(machine: Machine, state: State, backup_url: str) -> list[Step]:
    """Return the steps that finish an interrupted `keydeck init`."""
    checks.check_ports(machine, state.address, runs_console=True)
    return founding.founding_steps(machine, founding.resumed(machine, state, backup_url))


def _reconfiguration_steps(machine: Machine, state: State, backup_url: str) -> list[Step]:
    """Return the steps that set up the console and the backup of a running cluster again."""
    settings = find_settings(state.authorities, state.settings, machine.peer_addresses())
    if settings.cluster_id != state.settings.cluster_id or state.address not in settings.addresses:
        raise CommandFailed("this machine is no longer a member of its cluster: use `keydeck join`")
    console = settings.console_address
    if console != state.address and console in settings.addresses:
        raise CommandFailed(
            f"this machine is already a member. To change the backup, run `keydeck init --backup "
            f"URL` on {console}, the machine that runs the backup"
        )
    cluster = Cluster(state.authorities, settings)
    retry(cluster.health)
    checks.check_ports(machine, state.address, runs_console=True)
    configured = backups.configured_backup(machine, settings)
    backup = backups.chosen_backup(machine, configured, backup_url, {settings.cluster_id})

    def publish() -> None:
        machine.update(command="init --backup", is_finished=False)
        retry(lambda: cluster.publish(console_address=state.address, backup=backup))
        machine.update(settings=cluster.settings)

    return [
        Step("Keep the existing cluster, and store its settings", publish),
        *services.console_machine_steps(machine, backup),
    ]
