"""Records and reads a connection's continuous backup with `kvserver.backup`.

Each cluster ID has a target, `<connection's directory>/continuous/<ID>`, because a connection can
lead to a restored cluster later. Functions that read raise `BackupError` or `OSError`.
"""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

from django.conf import settings
from django.utils.timezone import now

from console.cluster_api import conversion
from console.cluster_api.client_pool import clients
from console.cluster_api.personal_credentials import with_stored_user
from console.domain.records import Key
from console.models import Cluster
from kvserver import backup
from kvserver.client.key_ranges import prefix_range


def directory_of(cluster: Cluster) -> Path:
    return Path(settings.SNAPSHOT_DIR, cluster.snapshot_directory, "continuous")


def _target(directory: Path, cluster_id: int) -> backup.Target:
    return backup.open_target(str(directory / f"{cluster_id:x}"))


class ConnectionRunner(backup.Runner):
    """Backs up the cluster that a connection leads to, with the stored credentials."""

    def __init__(self, cluster: Cluster, keep_days: int) -> None:
        self._directory = directory_of(cluster)
        policy = backup.Policy(retention=backup.Retention(seconds=keep_days * 86400.0))
        client = clients.of(with_stored_user(cluster))
        super().__init__(client, backup.open_target(str(self._directory)), policy)

    def target_for(self, cluster_id: int) -> backup.Target:
        return _target(self._directory, cluster_id)


def periods(cluster: Cluster) -> list[backup.Period]:
    """Return the restorable periods of all cluster IDs. The most recent one is last."""
    targets = (backup.open_target(str(path)) for path in directory_of(cluster).glob("*/"))
    found = (period for target in targets for period in backup.read_catalog(target).periods)
    return sorted(found, key=lambda period: period.end)


def find(cluster: Cluster, time: datetime | None, revision: int) -> backup.Moment:
    """Return the moment at a time, or else at a revision (0: newest) of the most recent cluster."""
    known = periods(cluster)
    if not known:
        raise backup.NotRestorable("the continuous backup has stored nothing yet")
    if time is None:
        target = _target(directory_of(cluster), known[-1].cluster_id)
        backup.Catalog(target, tuple(known)).check_order(now().timestamp())
        return backup.read_catalog(target).find(revision=revision)
    at = time.timestamp()
    period = next((p for p in reversed(known) if p.start <= at <= p.end), known[-1])
    # With all periods, the error for a time outside them names the right gap.
    target = _target(directory_of(cluster), period.cluster_id)
    return backup.Catalog(target, tuple(known)).find(time=at)


def keys_at(moment: backup.Moment, prefix: bytes) -> list[Key]:
    found = backup.read_keys(moment, prefix_range(prefix))
    return [conversion.key(kv, has_value=True) for kv in found]
