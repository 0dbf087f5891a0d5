"""Chooses and checks the location of the continuous backup, for `keydeck init`, `join` and
`restore`.

The backup runs on the same machine as the console (the "console machine"). In this module, a
`backup` is a dictionary with the variables of that machine's file `backup.env`: BACKUP_URL, which
is a directory or an S3 URL, and any AWS_* credentials. The "shell's credentials" are the AWS_*
variables of the user who runs the command.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote, urlsplit

from kvserver.backup import Catalog, open_target, read_catalog, read_keys
from kvserver.client.key_ranges import prefix_range
from kvserver.errors import BackupError
from kvserver.machine.machine import Machine
from kvserver.machine.state import SETTINGS_KEY, Authorities, Settings, decrypt, newest
from kvserver.machine.steps import POLL_SECONDS
from kvserver.platform.clock import SystemClock
from kvserver.tools.cli.arguments import CommandFailed

BACKUP_FOLDERS = {"snapshots", "heads", "changes", "compactions", "users", "lost+found"}
SILENCE_SECONDS = 10.0
"""How long a backup may store nothing before it counts as stopped. A running backup stores its
position every two seconds."""
RESTORED_FROM = "BACKUP_RESTORED_FROM"
"""The variable of `backup.env` that holds the old cluster's hexadecimal ID after a restore."""


def credentials_in(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if name.startswith("AWS_")}


def shared_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Return those variables of `backup.env` that don't depend on the machine."""
    own = ("ETCDCTL_", "BACKUP_METRICS")
    return {name: value for name, value in variables.items() if not name.startswith(own)}


def configured_backup(machine: Machine, settings: Settings) -> dict[str, str]:
    """Return the variables of the cluster's backup. On the console machine, `backup.env` overrides
    the cluster's settings, because the user may have edited it."""
    state = machine.state
    edited = shared_variables(machine.variables("backup"))
    is_in_use = state.is_finished and state.runs_console
    if is_in_use and settings.console_address == state.address and edited.get("BACKUP_URL"):
        return edited
    return settings.backup


def normalized(url: str) -> str:
    """Return a URL, or a directory's absolute path. Raises `TargetError` if `url` is invalid."""
    open_target(url)
    if url.startswith("file:"):
        url = unquote(urlsplit(url).path)
    return url if url.startswith("s3:") else os.path.abspath(url)


def directory_of(backup: Mapping[str, str]) -> Path | None:
    url = backup.get("BACKUP_URL", "")
    return Path(url) if url.startswith("/") else None


def catalog_of(backup: Mapping[str, str]) -> Catalog:
    """Read the list of a backup's contents. Like the backup service, this uses the credentials in
    `backup`, and not the shell's. Raises `TargetError` if the location can't be read."""
    shell = credentials_in(os.environ)
    _use_credentials(credentials_in(backup))
    try:
        return read_catalog(open_target(backup["BACKUP_URL"]))
    finally:
        _use_credentials(shell)


def _use_credentials(credentials: Mapping[str, str]) -> None:
    for name in credentials_in(os.environ):
        del os.environ[name]
    os.environ.update(credentials)


def at_url(backup: Mapping[str, str], url: str) -> dict[str, str]:
    """Return the variables for a backup at `url`. The shell's credentials override the stored
    credentials. Raises `TargetError` if `url` is invalid."""
    variables = {**backup, "BACKUP_URL": normalized(url)}
    if directory_of(variables):
        return variables
    return variables | credentials_in(os.environ)


def chosen_backup(
    machine: Machine, backup: Mapping[str, str], url: str, cluster_ids: set[int]
) -> dict[str, str]:
    """Return the backup that this machine will run: at `url` if that is given, and else `backup`.

    Raises `CommandFailed` or `TargetError` if the location is unusable, for example because `url`
    has the backup of a cluster that isn't in `cluster_ids`."""
    if not url:
        return _with_working_credentials(backup) if backup else {}
    chosen = at_url(backup, url)
    _refuse_temporary_credentials(chosen)
    catalog = catalog_of(chosen)
    is_known = chosen["BACKUP_URL"] == backup.get("BACKUP_URL")
    if catalog.periods and not is_known and catalog.newest().cluster_id not in cluster_ids:
        raise CommandFailed(
            f"{url} has the backup of another cluster: choose another place. To get that cluster "
            "back, run `keydeck restore --invitation FILE` instead"
        )
    if directory := directory_of(chosen):
        _check_directory(machine, directory, has_backup=bool(catalog.periods))
    return chosen


def _with_working_credentials(backup: Mapping[str, str]) -> dict[str, str]:
    """Return the backup's variables with credentials that can read the backup. The stored
    credentials are tried first, then the shell's. Raises `CommandFailed` if neither work."""
    for variables in (dict(backup), at_url(backup, backup["BACKUP_URL"])):
        try:
            catalog_of(variables).newest()
        except BackupError as error:
            problem = error
        else:
            _refuse_temporary_credentials(variables)
            return variables
    advice = "Mount the storage here" if directory_of(backup) else "Set the AWS_* variables"
    raise CommandFailed(
        f"this machine takes over the cluster's backup, but can't use its location: {problem}. "
        f"{advice}, or choose another location with --backup"
    )


def _refuse_temporary_credentials(backup: Mapping[str, str]) -> None:
    if "AWS_SESSION_TOKEN" in backup:
        raise CommandFailed(
            "AWS_SESSION_TOKEN is set, so the backup would stop when these credentials expire: "
            "use a permanent access key, or unset the AWS_* credentials if the machine has an "
            "IAM role"
        )


def _check_directory(machine: Machine, directory: Path, *, has_backup: bool) -> None:
    if problem := machine.system.why_hidden(directory):
        raise CommandFailed(f"{problem}: choose another directory")
    if not directory.parent.is_dir():
        raise CommandFailed(f"{directory.parent} doesn't exist: mount the backup's storage there")
    # Refuse unrelated files, because the backup's user becomes the owner of the whole directory.
    if directory.exists() and not has_backup and set(os.listdir(directory)) - BACKUP_FOLDERS:
        raise CommandFailed(
            f"{directory} has other files: choose a new directory, such as {directory}/keydeck"
        )


def is_on_own_disk(machine: Machine, backup: Mapping[str, str]) -> bool:
    """Whether the backup shares a mount with the system or with the member's data."""
    directory = directory_of(backup)
    own_mounts = {_mount_of(machine.system.root), _mount_of(machine.data)}
    return directory is not None and _mount_of(directory) in own_mounts


def _mount_of(path: Path) -> Path:
    path = path.resolve()
    return next(directory for directory in (path, *path.parents) if directory.is_mount())


def is_being_recorded(backup: Mapping[str, str]) -> bool:
    """Whether a process is still writing to the backup, which proves that its cluster has a quorum.

    This watches the backup for up to `SILENCE_SECONDS`, to see whether its end time advances.
    Raises `TargetError` if the location can't be read."""
    started_at = SystemClock.wall()
    first_end = None
    while periods := catalog_of(backup).periods:
        last = periods[-1]
        if first_end is None:
            first_end = last.end
        # The end time is in the future if the clock of the backup's machine was ahead. The silence
        # then counts from `started_at`, and the end time must advance beyond `first_end`.
        silent_seconds = SystemClock.wall() - min(last.end, started_at)
        # Ignore an advance of up to one second, because a snapshot's time is rounded up.
        if last.end > max(started_at, first_end) + 1:
            return not last.series[-1].head.is_stopped
        if last.series[-1].head.is_stopped or silent_seconds > SILENCE_SECONDS:
            return False
        SystemClock.sleep(POLL_SECONDS)
    return False


def newest_settings(authorities: Authorities, known: Settings, url: str = "") -> Settings:
    """Return the cluster settings stored in the backup at `url`, or `known` if those are newer.

    `url` defaults to the backup that `known` names. If the settings say that the backup has moved,
    the new location is read too. An unreadable backup is ignored."""
    visited = {""}
    url = url or known.backup_url
    while url not in visited:
        visited.add(url)
        with suppress(BackupError):
            last = catalog_of(at_url(known.backup, url)).newest()
            moment = last.at_revision(last.last_revision)
            for stored in read_keys(moment, prefix_range(SETTINGS_KEY.encode())):
                known = newest(known, decrypt(stored.value, authorities))
        url = known.backup_url
    return known
