"""Reads saved snapshots, and the continuous backups that no runner records, for damage.

Restores never write to a backup. The damage that they meet is kept in `BackupCheck.losses`, and
copied from there to the console's own targets, where their runner and kvctl find it. The console
doesn't write to a service's target, which the service checks itself within a week."""

from __future__ import annotations

import time
from contextlib import suppress

from console.backups import continuous_backup, saved_snapshots
from console.backups.saved_snapshots import KEPT
from console.models import BackupCheck, Cluster, ContinuousBackup, Snapshot
from kvserver import backup

ROUND_SECONDS = 20.0
"""After this time, `check_files` begins no further file, so that the alerts aren't delayed."""
SERVICE_CHECK_SECONDS = 8 * 86400

_checkers: dict[str, backup.Checker] = {}
"""By the URL of their target. Only the task that calls `check_files` uses them."""


def check_files() -> None:
    """Read the files that are due. A file that can't be read keeps its state."""
    deadline = time.monotonic() + ROUND_SECONDS
    idle = []
    for cluster in Cluster.objects.all():
        with suppress(backup.TargetError, OSError):
            hand_over_losses(cluster)
            targets = continuous_backup.targets_of(cluster)
            idle += targets[:-1] if ContinuousBackup.of(cluster).is_on else targets
    has_intact = set()
    for row in Snapshot.objects.filter(state__in=KEPT):
        if time.monotonic() < deadline:
            with suppress(OSError):
                saved_snapshots.verify_if_due(row, days=7 if row.cluster_id in has_intact else 1)
        if row.state == Snapshot.State.VERIFIED:
            has_intact.add(row.cluster_id)
    for url in _checkers.keys() - {target.url for target in idle}:
        del _checkers[url]
    for target in idle:
        checker = _checkers.setdefault(target.url, backup.Checker(target))
        with suppress(backup.TargetError):
            while time.monotonic() < deadline and checker.check():
                pass


def hand_over_losses(cluster: Cluster) -> bool:
    """Note the losses that restores have met in the console's own targets, and return whether there
    were any. Raises `TargetError` or `OSError`."""
    met = continuous_backup.met_losses(cluster)
    if not met:
        return False
    left = []
    if cluster.backup_url:
        left = [loss.name for loss in met if time.time() - loss.found_at < SERVICE_CHECK_SECONDS]
    else:
        for catalog in continuous_backup.catalogs(cluster):
            losses = [loss for loss in met if loss.series in catalog.series]
            backup.note_losses(catalog.target, losses, time.time())
    unchanged = BackupCheck.objects.filter(cluster=cluster, losses=[loss.name for loss in met])
    unchanged.update(losses=left)
    return True
