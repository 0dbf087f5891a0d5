"""Reads the data for `keydeck restore` and `keydeck init --from`: a continuous backup, a snapshot
file or a data directory. All data is read before anything changes, so that damage is found early.
The source itself is never changed."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from kvserver.backup import snapshot_file, time_text
from kvserver.errors import FatalError, KeydeckError
from kvserver.machine import backups
from kvserver.machine.machine import Machine
from kvserver.machine.state import SETTINGS_KEY
from kvserver.proto import auth_pb2, kv_pb2
from kvserver.storage.backend.file_lock import read_lock
from kvserver.storage.backend.tables import AUTH_USERS, KEY
from kvserver.storage.bbolt.backup_file import open_backup
from kvserver.storage.datadir import DataDir, holds_etcd_database
from kvserver.storage.filesystem import RealFileSystem, require_space
from kvserver.storage.key_table import key_table
from kvserver.storage.mvcc.revision import is_tombstone, main_of
from kvserver.tools.cli.arguments import CommandFailed
from kvserver.tools.kvctl.backup import moment_in
from kvserver.tools.kvutl.database import refuse_compressed
from kvserver.tools.kvutl.salvage import copy_intact_data


@dataclass(frozen=True, slots=True)
class Source:
    """What to restore. The last three fields choose a moment of a continuous backup."""

    location: str = ""
    """A path or a URL; empty for the cluster's own backup."""
    at: str = ""
    revision: int = 0
    timeline: int = 0

    @property
    def is_data_directory(self) -> bool:
        return bool(self.location) and Path(self.location, "member").is_dir()

    @property
    def is_backup(self) -> bool:
        return not (os.path.isfile(self.location) or self.is_data_directory)


@dataclass(frozen=True, slots=True)
class Contents:
    """A summary of a source's data."""

    revision: int
    """The revision that the data had in the old cluster."""
    key_count: int
    settings_value: bytes
    """The last value of `SETTINGS_KEY`, if any."""
    users: list[auth_pb2.User]


@dataclass(frozen=True, slots=True)
class Data:
    """A source's verified data, in a snapshot file or a database file."""

    path: str
    """Refers to an open file, so that no other process can put a link in its place."""
    description: str
    warnings: list[str]
    contents: Contents

    def print_summary(self) -> None:
        print(f"Verified {self.description}.")
        print(f"It has revision {self.contents.revision}. Keys: {self.contents.key_count:,}.")
        for warning in self.warnings:
            print(f"Warning: {warning}")


@contextmanager
def open_source(machine: Machine, source: Source, backup: Mapping[str, str]) -> Iterator[Data]:
    """Verify the data of `source`, and yield it. Temporary files are in TMPDIR.

    `backup` has the variables of the cluster's continuous backup, if any. Raises `CommandFailed` if
    `source` is missing or invalid, `KeydeckError` if the data is damaged, and `OSError` if a file
    operation fails."""
    location = source.location or backup.get("BACKUP_URL")
    if not location:
        raise CommandFailed(
            "no backup is known: name a backup or a snapshot file, or add --local to continue "
            "with this machine's data"
        )
    if "://" not in location and not os.path.exists(location):
        raise CommandFailed(f"{location} doesn't exist: check the path, and mount its storage")
    if not source.is_backup and source != Source(location):  # a moment was chosen
        raise CommandFailed(
            f"--at, --rev and --timeline need a continuous backup, but {location} is a snapshot "
            "or a data directory"
        )
    with ExitStack() as files:
        if source.is_backup:
            yield _read_backup(machine, source, backups.at_url(backup, location), files)
        elif source.is_data_directory:
            yield _read_data_directory(machine, location, files)
        else:
            yield _read_snapshot(machine, location, files)


def own_revision(machine: Machine) -> int | None:
    """Return the last revision in this machine's database and log, or None if they can't be
    read."""
    errors = (CommandFailed, KeydeckError, OSError)
    with suppress(*errors), open_source(machine, Source(str(machine.data)), {}) as data:
        return data.contents.revision
    return None


def _read_backup(
    machine: Machine, source: Source, backup: Mapping[str, str], files: ExitStack
) -> Data:
    _, catalog = backups.find_credentials(machine, backup, waits=True)
    with backups.as_owner(machine, backup):
        moment = moment_in(catalog, source.at, source.revision, source.timeline)
        path, restored = files.enter_context(snapshot_file(moment, drops_history=True))
    description = f"the state of {time_text(moment.time)} in {moment.target.url}"
    return Data(path, description, list(restored.notes), _summarize(path, needs_digest=True))


def _read_snapshot(machine: Machine, location: str, files: ExitStack) -> Data:
    with machine.as_owner_of(Path(location)):
        refuse_compressed(location)
        path = _keep_open(location, files)
    return Data(path, f"the snapshot {location}", [], _summarize(path, needs_digest=True))


def _read_data_directory(machine: Machine, location: str, files: ExitStack) -> Data:
    fs = RealFileSystem()
    data = DataDir.at(location)
    with machine.as_owner_of(Path(data.member)), tempfile.TemporaryDirectory() as directory:
        if holds_etcd_database(fs, data):
            raise CommandFailed(
                f"{location} is a data directory of etcd: use the file that `etcdctl snapshot "
                "save` writes instead"
            )
        data = _copy_if_locked(data, DataDir.at(directory))
        with suppress(FileNotFoundError):  # the log alone may be enough
            require_space(fs, directory, os.path.getsize(data.database))
        losses = copy_intact_data(fs, data, f"{directory}/db")
        path = _keep_open(f"{directory}/db", files)
    warnings = [f"{loss}." for loss in losses]
    return Data(path, f"the data in {location}", warnings, _summarize(path, needs_digest=False))


def _keep_open(path: str, files: ExitStack) -> str:
    """Return a path to the same file that works until `files` is closed."""
    descriptor = os.open(path, os.O_RDONLY)
    files.callback(os.close, descriptor)
    return f"/dev/fd/{descriptor}"


def _copy_if_locked(data: DataDir, copy: DataDir) -> DataDir:
    """Return `data`. If a running member has locked it, copy it to `copy` and return that instead.

    The member isn't stopped, because the user hasn't confirmed the restore yet. Copying is safe,
    because a member without a quorum doesn't change its data."""
    try:
        with suppress(FileNotFoundError):
            read_lock(data.database).close()
    except FatalError:
        shutil.copytree(data.member, copy.member, ignore=shutil.ignore_patterns("*.tmp", "authors"))
        return copy
    return data


def _summarize(path: str, *, needs_digest: bool) -> Contents:
    revision = 1
    settings_value = b""
    with open_backup(path, needs_digest=needs_digest) as database, key_table() as keys:
        tables = dict(database.tables())
        for position, record in chain.from_iterable(tables[KEY.encode()]):
            revision = main_of(position)
            kv = kv_pb2.KeyValue.FromString(record)
            if kv.key == SETTINGS_KEY.encode():
                settings_value = kv.value or settings_value
            if kv.key:  # a record without a key only raised the revision in an earlier restore
                keys.set(kv.key, None if is_tombstone(position) else 1)
        rows = chain.from_iterable(tables.get(AUTH_USERS.encode(), ()))
        users = [auth_pb2.User.FromString(record) for _, record in rows]
        return Contents(revision, keys.count(), settings_value, users)
