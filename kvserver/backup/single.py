"""Stores single snapshots, for scheduled backups that don't record the changes in between."""

from __future__ import annotations

from dataclasses import replace
from typing import BinaryIO

from kvserver.backup import format, lineage
from kvserver.backup.catalog import Catalog, Period, read_catalog
from kvserver.backup.checks import is_intact
from kvserver.backup.format import StoredSnapshot
from kvserver.backup.source import Source, describe
from kvserver.backup.target import Target, temporary_file
from kvserver.client import Client


def save_snapshot(client: Client, target: Target) -> StoredSnapshot:
    """Download one snapshot of a cluster, and store it.

    Raises `CallFailed` if the cluster can't be read, and `BackupError` if the snapshot is unusable,
    or if the target fails or belongs to another cluster."""
    source = Source(client)
    with temporary_file() as file:
        snapshot = source.download(file, source.revision())
        cluster_id = source.sample().cluster_id  # this fails during a CORRUPT alarm
        return _store(target, snapshot, file, cluster_id)


def store_snapshot(target: Target, file: BinaryIO, cluster_id: int, time: float) -> StoredSnapshot:
    """Store a snapshot file that was taken at the Unix time `time`. Raises `BackupError` if the
    file is damaged, or if the target fails or belongs to another cluster."""
    return _store(target, describe(file, time), file, cluster_id)


def _store(
    target: Target, snapshot: StoredSnapshot, file: BinaryIO, cluster_id: int
) -> StoredSnapshot:
    """Store a snapshot. Raises `ForeignBackup` if the target belongs to another cluster.

    If the snapshot contradicts the stored backup, the cluster may have lost data. The snapshot then
    begins a new timeline, so that retention keeps the last snapshot from before the loss."""
    catalog = read_catalog(target)
    lineage.check_cluster_id(catalog, cluster_id)
    number = timeline = catalog.next_number
    if period := _newest_intact(catalog):
        comparison = lineage.compare(snapshot, file, period)
        if comparison.why_timeline_ends:
            lineage.begin_timeline(catalog, comparison.why_timeline_ends)
        else:
            timeline = period.timeline
    file.seek(0)
    snapshot = replace(snapshot, series=format.new_series(number, timeline, cluster_id))
    target.write(snapshot.name, file)
    return snapshot


def _newest_intact(catalog: Catalog) -> Period | None:
    """Return the period with which to compare a new snapshot. Damaged single snapshots are skipped,
    because a comparison with them proves nothing, and would begin a timeline."""
    for period in reversed(catalog.periods):
        if period.series[-1].origin or is_intact(catalog.target, period.snapshots[-1]):
            return period
    return catalog.periods[-1] if catalog.periods else None
