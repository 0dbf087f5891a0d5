"""`keydeck restore`: replaces a lost cluster by a new one with the same CAs, on this machine.

1. Build a new data directory from a backup, a snapshot or a member's data.
2. Find the old cluster's members, and refuse to continue if they still have a quorum.
3. After the user's confirmation, start a cluster with one member (`founding.py`).

The old members' addresses are in the cluster's shared `Settings`. Any copy of those can be
outdated, so the restore compares the copies in the invitation, on this machine, in the backup, in
the restored data and on the members that respond.
"""

from __future__ import annotations

import shlex
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from kvserver.admin.health.diagnosis import Health
from kvserver.backup import time_text
from kvserver.errors import BackupError, KeydeckError
from kvserver.machine import backups, checks, founding
from kvserver.machine.addresses import address_of, described
from kvserver.machine.cluster import find_settings, observe
from kvserver.machine.machine import Machine
from kvserver.machine.restore_sources import Contents, Source, build
from kvserver.machine.state import Authorities, Invitation, Settings, State, decrypt, newest
from kvserver.machine.steps import Step
from kvserver.storage.backend.tables import KEY
from kvserver.storage.mvcc.revision import main_of
from kvserver.tools.cli.arguments import CommandFailed
from kvserver.tools.kvutl.database import open_database


@dataclass(frozen=True, slots=True)
class Request:
    """The arguments of `keydeck restore`."""

    source: Source = field(default_factory=Source)
    address: str = ""
    name: str = ""
    backup_url: str = ""
    is_dry_run: bool = False

    @property
    def command(self) -> str:
        """The command line, with only the arguments that choose the data."""
        source = self.source
        words = ["restore", source.location] if source.location else ["restore"]
        options = {"--at": source.at, "--rev": source.revision, "--timeline": source.timeline}
        for option, value in options.items():
            if value:
                words += [option, str(value)]
        return shlex.join(words)


def remaining_steps(machine: Machine, invitation: Invitation, request: Request) -> list[Step]:
    """Return the steps that finish an interrupted run of the same restore. The list is empty if the
    restore must start from the beginning.

    Raises `CommandFailed` or `TargetError` if the location given with `--backup` is unusable."""
    state = machine.state_with(invitation.authorities)
    if state is None or state.is_finished or state.command != request.command:
        return []
    if founding.is_prepared(machine, state):
        # The restored data isn't in use yet. Continue only if the restore can't be repeated: its
        # source was this machine's data directory, and that data is no longer there.
        if machine.has_data or request.source.location != str(machine.data):
            return []  # begin again, because the old cluster may have continued meanwhile
    elif not machine.has_data:
        return []
    print(f"Finishing the restore that began at {time_text(state.settings.founded_at)}.")
    return founding.founding_steps(machine, founding.resumed(machine, state, request.backup_url))


@contextmanager
def restore_steps(
    machine: Machine, invitation: Invitation, request: Request
) -> Iterator[list[Step]]:
    """Verify the data to restore, print what will be lost, and yield the steps of the restore.

    The caller must run the steps inside the `with` block; otherwise, the prepared data is deleted.
    Raises `CommandFailed` if a check fails, for example because the old cluster has a quorum.
    Raises `KeydeckError` or `OSError` if the data is damaged or can't be read."""
    authorities = invitation.authorities
    checks.check_replaceable(machine, authorities)
    earlier = machine.state_with(authorities)
    old_settings = newest(invitation.settings, earlier.settings if earlier else None)
    # Look for newer settings, because a saved invitation may lack later members and settings, or
    # name an abandoned backup.
    old_settings = backups.newest_settings(authorities, old_settings, request.source.location)
    old_settings = find_settings(authorities, old_settings)
    name = checks.choose_name(machine, request.name, earlier)
    address = checks.choose_address(machine, request.address, earlier, old_settings.addresses[0])
    checks.check_ports(machine, address, runs_console=True)
    checks.check_clock_is_after(machine, invitation.created_at, "the invitation was made")

    cluster = founding.new_cluster(name, address)
    with _target_directory(machine, founding.id_of(cluster), request.is_dry_run) as target:
        now = machine.system.now()
        contents = build(request.source, old_settings.backup, target, cluster, now)
        print(f"Verified {contents.description}.")
        print(f"It has revision {contents.revision}. Keys: {contents.key_count:,}.")
        restored_settings = decrypt(contents.settings_value, authorities)
        if restored_settings and newest(old_settings, restored_settings) is not old_settings:
            old_settings = backups.newest_settings(authorities, restored_settings)
        addresses = {address, *old_settings.addresses, *invitation.settings.addresses}
        if restored_settings:
            addresses.update(restored_settings.addresses)
        addresses.update(machine.peer_addresses())
        old_settings = find_settings(authorities, old_settings, addresses)
        addresses.update(old_settings.addresses, old_settings.former_addresses)
        checks.check_clock_is_after(machine, old_settings.founded_at, "the old cluster began")

        health = observe(authorities, sorted(addresses))
        revisions = _known_revisions(
            machine, health, old_settings.backup, has_own_data=earlier is not None
        )
        print(*describe_losses(contents, revisions, is_own=restored_settings is not None), sep="\n")
        refuse_working_cluster(health)
        own_ids = {
            old_settings.cluster_id,
            restored_settings.cluster_id if restored_settings else 0,
        }
        backup = _continued_backup(machine, old_settings, request.backup_url, own_ids)
        former_addresses = sorted(addresses - {address})
        if former_addresses:
            print(
                f"Old members that run or return at {', '.join(former_addresses)} will be stopped."
            )

        settings = Settings(
            cluster_id=founding.id_of(cluster),
            founded_at=max(now, old_settings.founded_at + 1),
            addresses=[address],
            console_address=address,
            backup=backup,
            server_variables=old_settings.server_variables,
            former_addresses=former_addresses,
        )
        state = State(authorities, settings, name, address, request.command)
        check = partial(_check_still_no_quorum, authorities, sorted(addresses))
        yield [
            Step("Check again that the old cluster has no quorum", check),
            *founding.founding_steps(machine, state),
        ]


@contextmanager
def _target_directory(machine: Machine, cluster_id: int, is_dry_run: bool) -> Iterator[Path]:
    """Yield the path of the new data directory. Afterwards, delete the directory unless the
    machine's state was saved with the new `cluster_id`."""
    if is_dry_run:
        with tempfile.TemporaryDirectory(dir=machine.system.root / "var/tmp") as directory:
            yield Path(directory, "data")
        return
    founding.make_parent_directories(machine)
    target = founding.prepared_directory(machine, cluster_id)
    try:
        yield target
    finally:
        state = machine.find_state()
        if state is None or state.settings.cluster_id != cluster_id:
            shutil.rmtree(target, ignore_errors=True)
            with suppress(OSError):  # an interrupted command may have left a directory in it
                machine.new_data.rmdir()


def _known_revisions(
    machine: Machine, health: Health, backup: Mapping[str, str], *, has_own_data: bool
) -> dict[str, int]:
    """Return the last revision of each copy of the old cluster's data that can be read."""
    revisions = {}
    if has_own_data:
        errors = (CommandFailed, KeydeckError, OSError)
        with suppress(*errors), open_database(str(machine.data)) as database:
            position, _ = next(database.newest_first(KEY), (b"", b""))
            revisions["This machine's data"] = main_of(position)
    for row in health.rows:
        if row.member.status:
            revisions[f"The member {described(row.member)}"] = row.member.status.revision
    if backup:
        with suppress(BackupError):
            last = backups.catalog_of(backup).newest()
            description = f"The backup {last.target.url}, which ends at {time_text(last.end)},"
            revisions[description] = last.last_revision
    return revisions


def describe_losses(contents: Contents, revisions: Mapping[str, int], *, is_own: bool) -> list[str]:
    """Return the lines that tell the user what a restore of `contents` will lose.

    `revisions` maps a description of each other copy of the data to its last revision. `is_own`
    says whether the restored data comes from this cluster."""
    lines = ["All later changes of keys, users and roles will be lost."]
    for copy, revision in revisions.items():
        if revision > contents.revision:
            lines.append(f"  {copy} has later writes, up to revision {revision}.")
    if len(lines) == 1:
        lines.append("  No later write was found, but members that don't respond may have some.")
    lines += [f"Warning: {warning}" for warning in contents.warnings]
    if not is_own:
        lines.append("Warning: This data seems to come from another cluster.")
    return lines


def refuse_working_cluster(health: Health) -> None:
    """Raise `CommandFailed` if the cluster has a quorum, or only needs an election to get one."""
    running = [row.member for row in health.rows if row.is_running and not row.member.is_learner]
    if health.has_quorum or (health.has_member_list and len(running) >= health.quorum):
        raise CommandFailed(
            "the cluster still has a quorum, so nothing was changed. To replace its data, run "
            f"`systemctl disable --now keydeck` on {', '.join(map(address_of, running))}, and "
            "repeat this command. If only a member is lost, use `keydeck join --replace` instead"
        )


def _check_still_no_quorum(authorities: Authorities, addresses: Sequence[str]) -> None:
    """Fail if the old cluster has regained its quorum while the command waited for the user."""
    refuse_working_cluster(observe(authorities, addresses))


def _continued_backup(
    machine: Machine, old_settings: Settings, url: str, cluster_ids: set[int]
) -> dict[str, str]:
    """Return the environment variables for the restored cluster's backup, or {} for no backup.

    The backup is stored at `url`, or at its old location if `url` is empty. `cluster_ids` are the
    clusters whose backups a new location may already contain."""
    backup = backups.chosen_backup(machine, old_settings.backup, url, cluster_ids)
    if not backup:
        return backup
    periods = backups.catalog_of(backup).periods
    if not periods:
        return backup
    checks.check_clock_against_backup(machine, periods)
    if backups.is_being_recorded(backup):
        raise CommandFailed(
            f"the cluster is still writing to {backup['BACKUP_URL']}, so it has a quorum, although "
            "this machine can't reach it. To replace its data, run `systemctl disable --now "
            "keydeck` on all members, and repeat this command"
        )
    return backup | {backups.RESTORED_FROM: f"{periods[-1].cluster_id:x}"}
