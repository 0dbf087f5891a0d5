"""Makes sure that the console writes backups only to the directory that a person has chosen.

The mount point of a disk that isn't mounted looks like a new, empty directory. So the console
creates its snapshot directory only on first use, or when a person asks for a new one. It recognizes
the directory by the folders of its connections."""

from __future__ import annotations

import os
from pathlib import Path

from django.conf import settings

from console.backups.saved_snapshots import KEPT
from console.models import Cluster, ContinuousBackup, Snapshot, SnapshotSchedule
from kvserver.backup import NotInitialized, TargetError


def folder_of(cluster: Cluster) -> Path:
    return Path(settings.SNAPSHOT_DIR, cluster.snapshot_directory)


def is_missing() -> bool:
    """Whether backups have been saved or turned on, but no connection's folder can be found."""
    is_in_use = (
        Snapshot.objects.filter(state__in=KEPT).exists()
        or SnapshotSchedule.objects.filter(is_on=True).exists()
        or ContinuousBackup.objects.filter(is_on=True).exists()
    )
    clusters = Cluster.objects.only("snapshot_directory")
    return is_in_use and not any(os.path.isdir(folder_of(cluster)) for cluster in clusters)


def prepare(cluster: Cluster) -> None:
    """Create the connection's folder before a backup is written or turned on. Raises `TargetError`
    if that fails, or if the snapshot directory is missing."""
    if is_missing():
        raise _missing_error()
    initialize(cluster)


def require(cluster: Cluster) -> None:
    """Raise `TargetError` if the connection's folder has disappeared since `prepare`."""
    if not os.path.isdir(folder_of(cluster)):
        raise _missing_error()


def initialize(cluster: Cluster) -> None:
    """Create the snapshot directory and the connection's folder, even if earlier backups are
    missing. Raises `TargetError`."""
    folder = folder_of(cluster)
    try:
        for directory in (folder.parent, folder):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise TargetError(f"can't create {folder}: {(error.strerror or '').lower()}") from None


def _missing_error() -> NotInitialized:
    return NotInitialized(
        f"the backups in {settings.SNAPSHOT_DIR} are missing: mount their disk, or choose "
        '"Start a new directory" under Backups'
    )
