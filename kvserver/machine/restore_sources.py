"""Builds the data directory for `keydeck restore`, from a continuous backup, a snapshot file or
another data directory. All restored data is read, so damage is found before the user confirms."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from kvserver.backup import snapshot_file, time_text
from kvserver.errors import FatalError
from kvserver.machine import backups
from kvserver.machine.state import SETTINGS_KEY
from kvserver.proto import kv_pb2
from kvserver.storage.backend.file_lock import read_lock
from kvserver.storage.backend.tables import KEY
from kvserver.storage.bbolt.backup_file import open_backup
from kvserver.storage.bbolt.bump import ClockBump
from kvserver.storage.bbolt.restore import NewCluster, restore
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.key_table import key_table
from kvserver.storage.mvcc.revision import is_tombstone, main_of
from kvserver.tools.cli.arguments import CommandFailed
from kvserver.tools.cli.progress import progress_bar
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


@dataclass(frozen=True, slots=True)
class Contents:
    """A summary of the restored data."""

    description: str
    warnings: list[str]
    revision: int
    """The revision that the data had in the old cluster."""
    key_count: int
    settings_value: bytes
    """The last value of `SETTINGS_KEY`, if any."""


def build(
    source: Source, backup: Mapping[str, str], target: Path, cluster: NewCluster, now: float
) -> Contents:
    """Restore `source` into the new data directory `target`, and return a summary of the data.

    `backup` has the settings of the cluster's continuous backup, such as BACKUP_URL. The restored
    cluster starts at a higher revision, which is computed from the Unix time `now`.

    Raises `CommandFailed` if `source` is missing or invalid, `KeydeckError` if the data is damaged,
    and `OSError` if a file operation fails."""
    bump = ClockBump(now)
    with _opened(source, backup, target.parent) as (path, description, warnings):
        with progress_bar(counts_bytes=True) as update:
            restore(
                RealFileSystem(),
                path,
                DataDir.at(str(target)),
                cluster,
                skip_hash_check=_is_data_directory(source.location),
                bump=bump,
                on_progress=update,
            )
        return _summarize(path, description, warnings)


def _is_data_directory(location: str) -> bool:
    return bool(location) and Path(location, "member").is_dir()


@contextmanager
def _opened(
    source: Source, backup: Mapping[str, str], work: Path
) -> Iterator[tuple[str, str, list[str]]]:
    """Yield the path of a database with the source's data, its description, and warnings."""
    location = source.location
    if not (os.path.isfile(location) or _is_data_directory(location)):
        url = location or backup.get("BACKUP_URL")
        if not url:
            raise CommandFailed(
                "no backup is known: name a backup or a snapshot file, or add --local to continue "
                "with this machine's data"
            )
        if "://" not in url and not os.path.exists(url):
            raise CommandFailed(f"{url} doesn't exist: check the path, and mount its storage")
        catalog = backups.catalog_of(backups.at_url(backup, url))
        moment = moment_in(catalog, source.at, source.revision, source.timeline)
        description = f"the state of {time_text(moment.time)} in {moment.target.url}"
        with snapshot_file(moment, drops_history=True) as (path, restored):
            yield path, description, list(restored.notes)
    elif source != Source(location):  # a moment was chosen
        raise CommandFailed(
            f"--at, --rev and --timeline need a continuous backup, but {location} is a snapshot "
            "or a data directory"
        )
    elif os.path.isfile(location):
        refuse_compressed(location)
        yield location, f"the snapshot {location}", []
    else:
        with tempfile.TemporaryDirectory(dir=work) as directory:
            data = _copy_if_locked(DataDir.at(location), DataDir.at(directory))
            losses = copy_intact_data(RealFileSystem(), data, f"{directory}/db")
            yield f"{directory}/db", f"the data in {location}", [f"{loss}." for loss in losses]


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


def _summarize(path: str, description: str, warnings: list[str]) -> Contents:
    revision = 1
    settings_value = b""
    with open_backup(path, needs_digest=False) as database, key_table() as keys:
        for pairs in dict(database.tables())[KEY.encode()]:
            for position, record in pairs:
                revision = main_of(position)
                kv = kv_pb2.KeyValue.FromString(record)
                if kv.key == SETTINGS_KEY.encode():
                    settings_value = kv.value or settings_value
                if kv.key:  # a record without a key only raised the revision in an earlier restore
                    keys.set(kv.key, None if is_tombstone(position) else 1)
        return Contents(description, warnings, revision, keys.count(), settings_value)
