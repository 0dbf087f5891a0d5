"""Finds and verifies a connection's snapshot files: saved ones, which have a database row, and
those that were uploaded or copied into its folder."""

from __future__ import annotations

import os
from pathlib import Path

from django.conf import settings
from django.utils.timezone import now

from console.domain.backups.archive import Archive, ArchiveError
from console.models import Cluster, Snapshot
from kvserver.admin.snapshot_files import backup_records
from kvserver.backup import Damaged
from kvserver.errors import BackupError

KEPT = (Snapshot.State.VERIFIED, Snapshot.State.DAMAGED)
"""The states of the snapshots that should have a file."""
MISSING = "missing"

_last_reads: dict[Path, tuple[int, int]] = {}
"""For each file that `verify_if_due` has read: the number of that day, and its time of change."""


def archive() -> Archive:
    return Archive(settings.SNAPSHOT_DIR)


def state_of(row: Snapshot) -> str:
    """Return the snapshot's stored state, or MISSING if its file has disappeared."""
    return MISSING if row.state in KEPT and not archive().has(row.file) else row.state


def row_of(cluster: Cluster, name: str) -> Snapshot | None:
    return next((row for row in cluster.snapshots.filter(state__in=KEPT) if row.name == name), None)


def label_of(cluster: Cluster, name: str) -> str:
    """Return the words that follow "snapshot": a time and a revision, or else the file's name."""
    row = row_of(cluster, name)
    return f"of {row.label}" if row else name


def file_of(cluster: Cluster, name: str) -> Path:
    """Return the path of the cluster's snapshot file `name`. Raises ArchiveError if the file
    doesn't exist or `name` contains a directory."""
    if not name or "/" in name or "\0" in name or name.startswith("."):
        raise ArchiveError(f"{name[:80]!r} is not a snapshot of this cluster")
    row = row_of(cluster, name)
    path = archive().path(row.file if row else f"{cluster.snapshot_directory}/{name}")
    if not os.path.isfile(path):  # `Path.is_file` raises if the name is too long
        raise ArchiveError(f"the snapshot {name[:80]!r} was not found")
    return path


def verified_file(cluster: Cluster, name: str) -> Path:
    """Like `file_of`, but also verify the checksum, and store the result in the snapshot's row.
    Raises `Damaged` if it is wrong, and `OSError` if the file can't be read."""
    path = file_of(cluster, name)
    damage = _damage_of(path)
    if row := row_of(cluster, name):
        record_damage(row, damage)
    if damage:
        raise Damaged(f"this snapshot is damaged ({damage}). Choose another one")
    return path


def record_damage(row: Snapshot, damage: str) -> None:
    """Mark a snapshot as damaged, or as verified if `damage` is empty."""
    row.state = Snapshot.State.DAMAGED if damage else Snapshot.State.VERIFIED
    changed = Snapshot.objects.filter(pk=row.pk, state__in=KEPT).exclude(state=row.state)
    changed.update(state=row.state, detail=damage)


def verify_if_due(row: Snapshot, days: int) -> None:
    """Verify a snapshot unless its file is unchanged and was read within `days`. Raises `OSError`
    if the file can't be read."""
    path = archive().path(row.file)
    today = now().toordinal()
    changed_ns = path.stat().st_ctime_ns
    day, read_ns = _last_reads.get(path, (0, 0))
    if read_ns != changed_ns or not 0 <= today - day < days:
        record_damage(row, _damage_of(path))
        _last_reads[path] = today, changed_ns


def _damage_of(path: Path) -> str:
    try:
        next(backup_records(str(path)), None)  # verifies the checksum before the first page
    except BackupError as error:
        # etcd's message for a wrong checksum lists 64 numbers.
        return "its checksum is wrong" if "expected sha256" in str(error) else str(error)
    return ""
