"""Proves that a backup can be restored."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator

from kvserver.backup.catalog import Catalog, Moment, Period
from kvserver.backup.errors import Damaged
from kvserver.backup.restore import read_records, snapshot_file
from kvserver.storage.bbolt.digest import open_snapshot_file
from kvserver.storage.bbolt.format import ImageError
from kvserver.storage.bbolt.restore import NewCluster, restore
from kvserver.storage.bbolt.status import Status, image_status
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.mvcc.revision import is_tombstone

CLUSTER = NewCluster("default", {"default": ("http://localhost:2380",)}, "verify")


def verify(moment: Moment) -> Status:
    """Restore a moment to a temporary data directory, and return the status of its snapshot. Raises
    `Damaged`, `TargetError` or `OSError`."""
    with snapshot_file(moment) as path:
        try:
            restore(RealFileSystem(), path, DataDir.at(os.path.dirname(path) + "/data"), CLUSTER)
        except ImageError as error:
            raise Damaged(f"{moment.snapshot.name} can't be restored: {error}") from None
        with open_snapshot_file(path) as file:
            return image_status(file.image)


def find_problems(catalog: Catalog) -> Iterator[str]:
    """Read all objects, and yield a sentence for each problem. Also check that each snapshot and
    its changes lead to the keys of the next snapshot. Raises `TargetError` or `OSError`."""
    for period in catalog.periods:
        if period.problem:
            yield period.problem
        yield from dict.fromkeys(_problems(catalog, period))


def _problems(catalog: Catalog, period: Period) -> Iterator[str]:
    for snapshot, later in zip(period.snapshots, [*period.snapshots[1:], None], strict=True):
        end = min(later.revision, period.head.revision) if later else period.head.revision
        try:
            keys = _keys(catalog.moment(snapshot, max(end, snapshot.revision)))
            is_comparable = later is not None and snapshot.revision <= end == later.revision
            if later and is_comparable and keys != _keys(catalog.moment(later)):
                yield f"the changes after {snapshot.name} don't lead to the keys of {later.name}"
        except Damaged as error:
            yield str(error)


def _keys(moment: Moment) -> dict[bytes, bytes]:
    """Return a digest of each key's record at a moment."""
    found = {}
    for position, kv in read_records(moment):
        found[kv.key] = hashlib.sha256(kv.SerializeToString()).digest()
        if is_tombstone(position):
            del found[kv.key]
    return found
