"""Records and reads a connection's continuous backup with `kvserver.backup`.

A target is the place where a backup is stored: `<connection's directory>/continuous/<number>`. When
an admin points the connection at another cluster, the backup continues with the next number. If a
service outside the console records the backup, that service's URL is the only target.

`kvserver.backup` defines periods and timelines.

If a target can't be read, the functions raise `BackupError` or `OSError`.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from itertools import chain, islice
from pathlib import Path

from django.utils.timezone import get_current_timezone, now

from console.backups import snapshot_directory
from console.cluster_api import conversion
from console.cluster_api.client_pool import CHECK_SECONDS, clients
from console.cluster_api.personal_credentials import with_stored_user
from console.domain.disk_space import RESERVE_BYTES
from console.domain.records import Key
from console.models import BackupCheck, Cluster
from kvserver import backup
from kvserver.client.key_ranges import prefix_range


def directory_of(cluster: Cluster) -> Path:
    return snapshot_directory.folder_of(cluster) / "continuous"


def _target_numbers(directory: Path) -> list[int]:
    return sorted(int(path.name) for path in directory.glob("*/") if path.name.isdecimal())


def _open(url: str) -> backup.Target:
    return backup.open_target(url, reserve_bytes=RESERVE_BYTES)


def _target(directory: Path, number: int) -> backup.Target:
    return _open(str(directory / str(number)))


def _targets(directory: Path) -> list[backup.Target]:
    return [_target(directory, number) for number in _target_numbers(directory)]


class ConnectionRunner(backup.Runner):
    """Backs up a connection's cluster, with the stored credentials.

    The runner discards its auth token after a failed call. The pages must keep their token, because
    a cluster without a quorum can't issue a new one. So the runner has a separate client."""

    def __init__(self, cluster: Cluster, keep_days: int) -> None:
        self._cluster = cluster
        self._directory = directory_of(cluster)
        policy = backup.Policy(retention=backup.Retention(seconds=keep_days * 86400.0))
        target = _target(self._directory, max(_target_numbers(self._directory), default=1))
        self._connection = clients.connect(with_stored_user(cluster))
        super().__init__(backup.Source(self._connection.client), target, policy)

    def start(self) -> None:
        threading.Thread(target=self._check_endpoints, name="backup guard", daemon=True).start()
        super().start()

    def stop(self) -> None:
        super().stop()
        self._connection.client.close()

    def _check_endpoints(self) -> None:
        """Check the endpoints periodically until the runner stops. The client then uses members
        that are reachable again, and avoids addresses that now belong to another cluster."""
        while not self.stopping.wait(CHECK_SECONDS):
            self._connection.guard.check(CHECK_SECONDS)

    def before_series(self) -> None:
        """Check the directory and the endpoints whenever the recording starts, or resumes after a
        break. A new target is initialized only inside the folder that was created when a person
        turned the backup on."""
        snapshot_directory.require(self._cluster)
        backup.init_backup(self.target)
        self._connection.guard.check(CHECK_SECONDS)

    def next_target(self, refusal: backup.ForeignBackup) -> backup.Target:
        """Return a new target, because the current target holds another cluster's backup."""
        return _target(self._directory, max(_target_numbers(self._directory)) + 1)

    def earlier_targets(self) -> list[backup.Target]:
        return [target for target in _targets(self._directory) if target.url != self.target.url]


def targets_of(cluster: Cluster) -> list[backup.Target]:
    """Return the connection's targets. Only the last one can be recorded."""
    return [_open(cluster.backup_url)] if cluster.backup_url else _targets(directory_of(cluster))


def catalogs(cluster: Cluster) -> list[backup.Catalog]:
    return [backup.read_catalog(target) for target in targets_of(cluster)]


def required_periods(cluster: Cluster) -> list[backup.Period]:
    """Return the periods of all targets, the newest last. Raises `NotRestorable` with the reason if
    there are none."""
    if found := [period for catalog in catalogs(cluster) for period in catalog.periods]:
        return found
    if any(map(backup.is_initialized, targets_of(cluster))):
        raise backup.NotRestorable("the continuous backup has stored nothing yet")
    raise backup.NotRestorable(
        "no continuous backup was found. If one has been running, check whether its directory or "
        "bucket was unmounted, moved or deleted"
    )


@contextmanager
def local_times() -> Iterator[None]:
    """Show the times in a backup's errors and notes in the user's time zone."""
    with backup.times_in(get_current_timezone()):
        yield


def find(
    cluster: Cluster, time: datetime | None, revision: int, *, is_whole_second: bool = False
) -> backup.Moment:
    """Find the backup's state at `time`, or at `revision` (0: the newest) if `time` is None.
    Raises `NotRestorable` if the backup doesn't cover that time or revision.

    Set `is_whole_second` if the user has entered no fraction of a second. The backup then has to
    cover only a part of that second."""
    all_periods = required_periods(cluster)
    catalog = backup.Catalog(all_periods[-1].target, tuple(all_periods), {})
    if time is None:
        if not revision:  # the newest state is the one that kvctl restores from the last target
            catalog = backup.read_catalog(catalog.target)
        with _noting_damage(cluster):
            return catalog.find(revision=revision)
    # Pages show the end of a recording as a whole second, of which the backup covers only a part.
    ends = [period.end for period in all_periods]
    ends += [since for period in all_periods for since, _ in period.gaps]
    seconds = time.timestamp()
    in_that_second = [end for end in ends if is_whole_second and int(seconds) <= end < seconds]
    with _noting_damage(cluster):
        return catalog.find(time=max(in_that_second, default=seconds))


def keys_at(cluster: Cluster, moment: backup.Moment, prefix: bytes) -> Iterator[Key]:
    """Yield the keys under `prefix`. A damaged snapshot is noted even if an older one replaces
    it."""
    with _noting_damage(cluster):
        kvs = backup.iterate_keys(replace(moment, may_fall_back=False), prefix_range(prefix))
        try:
            kvs = chain(list(islice(kvs, 1)), kvs)  # the first key needs all objects
        except backup.Damaged as damage:
            note_damage(cluster, damage)
            kvs = backup.iterate_keys(moment, prefix_range(prefix))
        for kv in kvs:
            yield conversion.key(kv, has_value=True)


@contextmanager
def _noting_damage(cluster: Cluster) -> Iterator[None]:
    try:
        yield
    except backup.Damaged as damage:
        note_damage(cluster, damage)
        text = f"the backup is damaged: {damage}. Backups shows the times that can be restored"
        raise backup.Damaged(text) from None


def note_damage(cluster: Cluster, damage: backup.Damaged) -> None:
    """Find out what a restore's `damage` affects, and store that in the console's database."""
    met = {loss._replace(found_at=0): loss for loss in met_losses(cluster)}
    with suppress(backup.TargetError):
        for catalog in catalogs(cluster):
            for loss in backup.losses_around(catalog, damage.revision):
                met.setdefault(loss, loss._replace(found_at=int(now().timestamp())))
    names = [loss.name for loss in met.values()]
    BackupCheck.objects.update_or_create(cluster=cluster, defaults={"losses": names})


def met_losses(cluster: Cluster) -> list[backup.Loss]:
    checks = BackupCheck.objects.filter(cluster=cluster)
    names = checks.values_list("losses", flat=True).first() or ()
    return [loss for name in names if (loss := backup.Loss.from_name(name))]
