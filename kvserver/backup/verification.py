"""Checks that a backup can be restored, with increasing effort:

- `listed_problems` finds missing and truncated objects in the listings.
- `verify` restores one state (a `Moment`) to a temporary directory.
- `find_problems` reads all snapshots, changes, users and the index.

The terms are defined in `__init__.py`."""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Iterator
from dataclasses import replace

from kvserver.backup import format
from kvserver.backup.catalog import Catalog, Moment, Period
from kvserver.backup.errors import Damaged
from kvserver.backup.restore import Restored, copies_around, read_records, snapshot_file
from kvserver.backup.target import Target, temporary_space
from kvserver.backup.threads import read_ahead
from kvserver.storage.bbolt.format import ImageError
from kvserver.storage.bbolt.restore import NEW_LOG_BYTES, NewCluster, restore, restored_bytes
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.key_table import key_table
from kvserver.storage.mvcc.revision import is_tombstone
from kvserver.storage.temporary import Room, require_room, temporary_directory

CLUSTER = NewCluster("default", {"default": ("http://localhost:2380",)}, "verify")


def verify(moment: Moment) -> Restored:
    """Restore a moment to a temporary data directory. The result has the size of the restored
    database.

    Raises `BackupError` if that fails. This includes damage that a real restore would work around,
    for example by using an older snapshot."""
    for file in copies_around(*moment.users_files()):
        format.read_users(moment.target, file)
    try:
        restored = _restore(replace(moment, may_fall_back=False))
    except Damaged as damage:
        _restore(moment)  # if a restore fails too, report its error
        raise _recoverable_damage(damage) from None
    for series in moment.period.series:
        for snapshot in series.truncated:
            if snapshot > moment.snapshot and snapshot.revision <= moment.revision:
                raise _recoverable_damage(_wrong_size(moment.target, snapshot))
    return restored


def check_newest_snapshots(catalog: Catalog) -> None:
    """Raise `Damaged` if a truncated snapshot makes the backup end earlier than it should."""
    for series in catalog.series.values():
        if series.truncated and series.name > catalog.newest().series[-1].name:
            snapshot = series.truncated[0]
            raise catalog.no_fallback_error(snapshot, _wrong_size(catalog.target, snapshot))


def _wrong_size(target: Target, snapshot: format.StoredSnapshot) -> Damaged:
    return Damaged(f"{snapshot.name} in {target.url} is damaged: its size is wrong")


def _recoverable_damage(damage: Damaged) -> Damaged:
    return Damaged(
        f"{damage}. A restore still works, from an older snapshot. Check the storage, and delete "
        "the damaged file"
    )


def _restore(moment: Moment) -> Restored:
    with (
        snapshot_file(moment) as (path, restored),
        temporary_space(),
        tempfile.TemporaryDirectory(
            prefix="keydeck-verify-", dir=temporary_directory()
        ) as directory,
    ):
        layout = DataDir.at(directory)
        try:
            require_room(temporary_directory(), restored_bytes(path))
            restore(RealFileSystem(), path, layout, CLUSTER, on_progress=_check_room)
        except ImageError as error:
            raise Damaged(f"{moment.snapshot.name} can't be restored: {error}") from None
        return replace(restored, size_bytes=os.path.getsize(layout.database))


def _check_room(_done_bytes: int, _total_bytes: int) -> None:
    """Stop a restore that outgrows its estimate while the log, which comes last, still fits."""
    Room(temporary_directory()).check(NEW_LOG_BYTES)


def listed_problems(catalog: Catalog) -> Iterator[str]:
    """Yield a sentence for each problem that the catalog and the objects' names show. Raises
    `BackupError` if the target can't be listed."""
    yield from catalog.problems
    for series in catalog.series.values():
        indexes = {file.index for file in format.list_users(catalog.target, series.name)}
        first = min(indexes, default=0) if series.snapshots else 0  # retention deletes the oldest
        expected_indexes = set(range(first, series.head.users_files))
        if not indexes >= expected_indexes:
            yield f"a file is missing in {catalog.target.url}/users/{series.name}"


def find_problems(catalog: Catalog) -> Iterator[str]:
    """Read all objects, and yield a sentence for each problem. Also check that each snapshot and
    its changes lead to the keys of the next snapshot. Raises `BackupError` if the check itself
    fails, for example because the target is unavailable."""
    target = catalog.target

    def check_index(file: format.IndexFile) -> str:
        try:
            format.download_index(target, file)
        except Damaged as error:
            return (
                f"{error}. A restore doesn't need this file, which holds authors: delete it. "
                "When the backup is restarted, it copies the authors that the members still have, "
                "but only for the changes since its last gap or new timeline"
            )
        return ""

    yield from listed_problems(catalog)
    for series in catalog.series.values():
        for file in format.list_users(catalog.target, series.name):
            try:
                format.read_users(catalog.target, file)
            except Damaged as error:
                yield str(error)
        files = list(format.list_index(target, series.name))
        yield from filter(None, read_ahead(check_index, files))
    yield from dict.fromkeys(text for period in catalog.periods for text in _problems(period))


def _problems(period: Period) -> Iterator[str]:
    """Apply the recorded changes to each snapshot of `period`, and compare the resulting keys with
    the next snapshot. Yield a sentence for each difference, and each damaged or missing file."""
    try:
        first = period.snapshots[0]
        series = period.series[0]
        start = format.Point.at(first.revision, first.time)
        # This raises `Damaged` if a users file for the start of the period is missing.
        Moment(period, first, first.revision, first.time, (), series, start).users_files()
    except Damaged as error:
        yield str(error)
    for snapshot, later in zip(period.snapshots, [*period.snapshots[1:], None], strict=True):
        next_revision = later.revision if later else period.last_revision
        end = min(next_revision, period.series[-1].head.revision)
        try:
            keys = _digest_of_keys(period.at_revision(max(end, snapshot.revision), snapshot))
            is_comparable = later is not None and snapshot.revision <= end == later.revision
            if later and is_comparable and keys != _digest_of_keys(period.at_revision(end, later)):
                yield f"the changes after {snapshot.name} don't lead to the keys of {later.name}"
        except Damaged as error:
            yield str(error)


def _digest_of_keys(moment: Moment) -> bytes:
    """Return a digest of the records of all keys at a moment."""
    total = hashlib.sha256()
    with key_table() as digests:
        for position, kv in read_records(replace(moment, may_fall_back=False)):
            exists = kv.key and not is_tombstone(position)
            digests.set(kv.key, hashlib.sha256(kv.SerializeToString()).digest() if exists else None)
        for _, digest in digests.items():
            total.update(digest)
    return total.digest()
