"""Chooses and checks the location of the continuous backup, for `keydeck init`, `join` and
`restore`.

The backup runs on the same machine as the console (the "console machine"). In this module, a
`backup` is a dictionary with the variables of that machine's file `backup.env`: BACKUP_URL, which
is a directory or an S3 URL, and any AWS_* credentials. The "shell's credentials" are the AWS_*
variables of the user who runs the command.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TypeVar
from urllib.parse import unquote, urlsplit

from kvserver.backup import (
    Catalog,
    Target,
    TargetError,
    init_backup,
    is_initialized,
    open_target,
    read_catalog,
    read_keys,
)
from kvserver.backup.target import Directory
from kvserver.client.key_ranges import prefix_range
from kvserver.client.waiting import in_thread
from kvserver.errors import BackupError
from kvserver.machine.machine import CONSOLE_USER, CONSOLE_USER_ID, Machine
from kvserver.machine.state import SETTINGS_KEY, Authorities, Settings, decrypt, newest
from kvserver.machine.steps import POLL_SECONDS, Step
from kvserver.machine.validation import check_backup_url, is_backup_variable
from kvserver.platform.clock import SystemClock
from kvserver.storage.bbolt.restore import NEW_LOG_BYTES
from kvserver.storage.bbolt.spool import BURST_BYTES
from kvserver.storage.temporary import NoRoom, require_room
from kvserver.tools.cli.arguments import CommandFailed

T = TypeVar("T")
BACKUP_FOLDERS = {
    *("init", "snapshots", "heads", "changes", "compactions", "users", "losses", "timelines"),
    *("index", "lost+found"),
}
SILENCE_SECONDS = 10.0
"""How long a backup may store nothing before it counts as stopped. A running backup stores its
position every two seconds."""
STORAGE_SECONDS = 30.0
"""How long the backup's storage may take to list its contents. A hanging mount never fails."""
RESTORED_FROM = "BACKUP_RESTORED_FROM"
"""The variable of `backup.env` that holds the old cluster's hexadecimal ID after a restore."""


def credentials_in(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if name.startswith("AWS_")}


def proxy_in(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that choose a proxy for S3. They aren't shared with other machines."""
    names = ("http_proxy", "https_proxy", "no_proxy")
    return {name: value for name, value in variables.items() if name.lower() in names and value}


def use_saved_proxy(machine: Machine) -> None:
    """Use the proxy in `kvctl.env` if the shell has none, as is usual after sudo."""
    if not proxy_in(os.environ):
        os.environ.update(proxy_in(machine.variables("kvctl")))


def shared_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Return those variables of `backup.env` that don't depend on the machine."""
    return {name: value for name, value in variables.items() if is_backup_variable(name)}


def configured_backup(machine: Machine, settings: Settings) -> dict[str, str]:
    """Return the variables of the cluster's backup. The console machine uses only its own: the
    user may have edited `backup.env`, and forged settings must not redirect a running backup."""
    state = machine.state
    if not (state.runs_console and settings.console_address == state.address):
        return settings.backup
    edited = shared_variables(machine.variables("backup"))
    return edited if edited.get("BACKUP_URL") else state.settings.backup


def normalized(url: str) -> str:
    """Return a URL, or a directory's absolute path. Raises `TargetError` if `url` is invalid."""
    open_target(url)
    if url.startswith("file:"):
        url = unquote(urlsplit(url).path)
    return url if url.startswith("s3:") else os.path.abspath(url)


def directory_of(backup: Mapping[str, str]) -> Path | None:
    url = backup.get("BACKUP_URL", "")
    return Path(url) if url.startswith("/") else None


class _OwnersDirectory(Directory):
    """A backup's directory that is read with its owner's permissions (`Machine.as_owner_of`). They
    apply only during each read, because that user can't create temporary files on the data disk."""

    def __init__(self, machine: Machine, root: Path) -> None:
        super().__init__(root)
        self._machine = machine

    def list(self, folder: str, after: str = "") -> Iterator[tuple[str, int]]:
        return self._as_owner(super().list(folder, after))

    def chunks(self, name: str) -> Iterator[bytes]:
        return self._as_owner(super().chunks(name))

    def _as_owner(self, items: Iterator[T]) -> Iterator[T]:
        user = self._machine.service_owning(self._root)
        while True:
            with self._machine.system.acting_as(user) if user else nullcontext():
                item = next(items, None)
            if item is None:
                return
            yield item


@contextmanager
def _opened(machine: Machine, backup: Mapping[str, str]) -> Iterator[Target]:
    """Open a backup's location. Like the backup service, this uses the credentials in `backup`,
    and not the shell's. After the block, the target may only be read."""
    if directory := directory_of(backup):
        yield _OwnersDirectory(machine, directory)
        return
    shell = credentials_in(os.environ)
    _use_credentials(credentials_in(backup))
    try:
        yield open_target(backup["BACKUP_URL"])
    finally:
        _use_credentials(shell)


def catalog_of(machine: Machine, backup: Mapping[str, str], *, waits: bool = False) -> Catalog:
    """Read the list of a backup's contents. Raises `TargetError` if the location can't be read, or
    if that takes more than `STORAGE_SECONDS` and `waits` is false."""
    with _opened(machine, backup) as target:
        reading = in_thread(lambda: read_catalog(target))
    try:
        return reading.result(None if waits else STORAGE_SECONDS)
    except TimeoutError:
        raise TargetError(f"{target.url} hasn't responded for {STORAGE_SECONDS:.0f} s") from None


def find_credentials(
    machine: Machine,
    backup: Mapping[str, str],
    *,
    may_be_empty: bool = False,
    waits: bool = False,
) -> tuple[dict[str, str], Catalog]:
    """Return a backup's variables with credentials that can read it, and its catalog.

    A stored key may have been revoked. So this tries the credentials in `backup`, then those with
    the shell's added, then only the shell's. If the shell has none, the last attempt uses the
    machine's IAM role. Raises `BackupError` if all attempts fail."""
    choices = [dict(backup)]
    if not directory_of(backup):
        shell = credentials_in(os.environ)
        others = {name: backup[name] for name in backup.keys() - credentials_in(backup).keys()}
        for choice in ({**backup, **shell}, others | shell):
            if choice not in choices:
                choices.append(choice)
    errors = []
    for variables in choices:
        try:
            catalog = catalog_of(machine, variables, waits=waits)
            if not may_be_empty:
                catalog.newest()
        except BackupError as error:
            errors.append(error)
        else:
            return variables, catalog
    if len(errors) == 1:
        raise errors[0]
    raise TargetError(
        f"with the cluster's stored credentials: {errors[0]}; with this shell's: {errors[-1]}"
    )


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


def chosen_backup(machine: Machine, settings: Settings, url: str = "") -> dict[str, str]:
    """Return the backup that this machine will run for the cluster of `settings`: at `url` if that
    is given, and else at its present location. Return {} if there is neither.

    Raises `CommandFailed` or `TargetError` if the location is unusable."""
    if url:
        wanted = at_url(settings.backup, url)
        check_backup_url(wanted["BACKUP_URL"])
        chosen, catalog = find_credentials(machine, wanted, may_be_empty=True)
        if wanted["BACKUP_URL"] == settings.backup_url and not is_initialized(
            catalog.target, catalog
        ):
            raise CommandFailed(
                f"the cluster's backup should be in {catalog.target.url}, but isn't there: mount "
                "its storage. If the backup is lost for good, choose another location, or start a "
                "new backup there with `kvctl backup init` and repeat this command"
            )
    elif settings.backup:
        chosen, catalog = _existing_backup(machine, settings.backup)
    else:
        return {}
    _refuse_temporary_credentials(chosen)
    writer_id = catalog.newest().cluster_id if catalog.periods else settings.cluster_id
    if writer_id in settings.replaced_ids:
        if is_being_recorded(machine, chosen):
            raise CommandFailed(
                f"the old cluster {writer_id:x} runs, and is writing to {catalog.target.url}: see "
                "`kvctl guide alerts two-clusters`"
            )
        chosen[RESTORED_FROM] = f"{writer_id:x}"
    elif writer_id != settings.cluster_id:
        raise CommandFailed(
            f"{catalog.target.url} has the backup of another cluster, {writer_id:x}: choose "
            "another location with --backup. If that cluster is lost and you want it back, use "
            "`keydeck restore` instead"
        )
    if directory := directory_of(chosen):
        _check_directory(machine, directory, has_backup=bool(catalog.periods))
    return shared_variables(chosen)


def initialization_steps(machine: Machine, backup: Mapping[str, str], given_url: str) -> list[Step]:
    """Return the step that prepares the location of a `chosen_backup`, if the user has named it
    with --backup (`given_url`). It must run before the location is saved in the settings.

    A location from the shared settings is never prepared: its storage may not be mounted, and the
    settings can be forged. An existing backup already has the right owner on all machines."""
    if not given_url:
        return []

    def run() -> None:
        directory = directory_of(backup)
        if directory:
            directory.mkdir(mode=0o700, exist_ok=True)
            machine.hand_over(directory, CONSOLE_USER)
        as_owner = machine.as_owner_of(directory) if directory else nullcontext()
        with as_owner, _opened(machine, backup) as target:
            init_backup(target)

    return [Step(f"Prepare {backup['BACKUP_URL']} for the backup", run)]


def _existing_backup(machine: Machine, backup: Mapping[str, str]) -> tuple[dict[str, str], Catalog]:
    """Call `find_credentials` for a location from the shared settings. It must already have a
    backup and belong to the backup's user, so that forged settings open no other directory."""
    try:
        found = find_credentials(machine, backup)
    except BackupError as error:
        advice = "Mount the storage here" if directory_of(backup) else "Set the AWS_* variables"
        raise CommandFailed(
            f"this machine can't resume the cluster's backup: {error}. {advice}, or specify a "
            "location with --backup"
        ) from None
    directory = directory_of(backup)
    if directory and machine.system.owner_id(directory) != CONSOLE_USER_ID:
        raise CommandFailed(
            f"{directory} doesn't belong to the backup's user: choose a location with --backup"
        )
    return found


def _refuse_temporary_credentials(backup: Mapping[str, str]) -> None:
    if "AWS_SESSION_TOKEN" in backup:
        raise CommandFailed(
            "AWS_SESSION_TOKEN is set, so the backup would stop when these credentials expire: "
            "use a permanent access key, or unset the AWS_* credentials if the machine has an "
            "IAM role"
        )


def _check_directory(machine: Machine, directory: Path, *, has_backup: bool) -> None:
    is_foreign_link = directory.is_symlink() and directory.lstat().st_uid != os.geteuid()
    if is_foreign_link or machine.service_owning(directory.parent):
        raise CommandFailed(
            f"a user other than root controls where {directory} leads: choose another directory"
        )
    check_backup_url(str(directory.resolve()))  # for example, /var/run is a link to /run
    if problem := machine.system.why_hidden(directory):
        raise CommandFailed(f"{problem}: choose another directory")
    if not directory.parent.is_dir():
        raise CommandFailed(f"{directory.parent} doesn't exist: mount the backup's storage there")
    # Refuse unrelated files, because the backup's user becomes the owner of the whole directory.
    if directory.exists() and not has_backup and set(os.listdir(directory)) - BACKUP_FOLDERS:
        raise CommandFailed(
            f"{directory} has other files: choose a new directory, such as {directory}/keydeck"
        )


def warn_of_missing_room(machine: Machine, database_bytes: int, freed_bytes: int = 0) -> None:
    """Print a warning if the backup's snapshots won't fit, once this machine has a new member with
    such a database. `freed_bytes` become free on the data disk before that. It is no error, because
    a cluster without a backup is better than none."""
    snapshot_bytes = database_bytes + min(database_bytes, BURST_BYTES)
    temporary = machine.variables("backup").get("TMPDIR") or machine.system.root / "var/tmp"
    needs = {
        machine.data_disk: database_bytes + NEW_LOG_BYTES + snapshot_bytes - freed_bytes,
        Path(temporary): database_bytes,
    }
    for directory, size_bytes in needs.items():
        try:
            require_room(str(directory), size_bytes)
        except (NoRoom, OSError) as problem:
            print(f"Warning: The backup's snapshots may fail, because {problem}.")


def is_on_own_disk(machine: Machine, backup: Mapping[str, str]) -> bool:
    """Whether the backup shares a mount with the system or with the member's data."""
    directory = directory_of(backup)
    own_mounts = {_mount_of(machine.system.root), _mount_of(machine.data)}
    return directory is not None and _mount_of(directory) in own_mounts


def _mount_of(path: Path) -> Path:
    path = path.resolve()
    return next(directory for directory in (path, *path.parents) if directory.is_mount())


def is_being_recorded(machine: Machine, backup: Mapping[str, str]) -> bool:
    """Whether a process is still writing to the backup, which proves that its cluster has a quorum.

    This watches the backup for up to `SILENCE_SECONDS`, to see whether its end time advances.
    Raises `TargetError` if the location can't be read."""
    started_at = SystemClock.wall()
    first_end = None
    while periods := catalog_of(machine, backup).periods:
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


def newest_settings(
    machine: Machine, authorities: Authorities, known: Settings, url: str = ""
) -> Settings:
    """Return the cluster settings stored in the backup at `url`, or `known` if those are newer.

    `url` defaults to the backup that `known` names. If the settings say that the backup has moved,
    the new location is read too. An unreadable backup only causes a warning."""
    visited = {""}
    url = url or known.backup_url
    while url not in visited:
        visited.add(url)
        try:
            _, catalog = find_credentials(machine, at_url(known.backup, url))
            last = catalog.newest()
            moment = last.at_revision(last.last_revision)
            found = read_keys(moment, prefix_range(SETTINGS_KEY.encode()))
        except (BackupError, OSError) as error:
            print(f"Warning: The cluster's latest settings can't be read from {url}: {error}.")
        else:
            for stored in found:
                known = newest(known, decrypt(stored.value, authorities))
        url = known.backup_url
    return known
