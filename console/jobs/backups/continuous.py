"""Starts and stops the continuous backups that users have turned on in the console.

The console can have several processes, but each backup must run only once. All backups therefore
run in the process that holds the background lease, a lock in the console's database."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from datetime import datetime

from console.backups import snapshot_directory
from console.backups.checks import hand_over_losses
from console.backups.continuous_backup import ConnectionRunner
from console.database.encoding import storable
from console.encryption import SecretLost
from console.models import ContinuousBackup
from console.monitoring.background import lease
from console.monitoring.ticker import Ticker
from kvserver.backup import TargetError

TICK_SECONDS = 2.0

SettingsVersion = tuple[int, datetime, datetime]
"""A connection's ID, the time of its last change, and that of its backup settings. If any of these
changes, the runner is replaced."""


class ContinuousBackups(Ticker):
    """Runs one `ConnectionRunner` for each continuous backup that is turned on.

    Every process calls `update` regularly, even without the background lease, because a process
    that has lost the lease must stop its runners. The ticker's thread owns the runners."""

    def __init__(self) -> None:
        super().__init__("continuous backups", lambda: TICK_SECONDS, self.update)
        self._runners: dict[SettingsVersion, ConnectionRunner] = {}

    def update(self) -> None:
        """Start and stop runners to match the backup settings. Save each runner's error in the
        database, so that other console processes can show it."""
        turned_on = ContinuousBackup.objects.filter(is_on=True).select_related("cluster")
        # A cluster with a `backup_url` is already backed up by a service outside the console.
        rows = [row for row in turned_on if not row.cluster.backup_url] if lease.is_held else []
        wanted = {(row.cluster.pk, row.cluster.changed_at, row.changed_at): row for row in rows}
        self._stop_runners(self._runners.keys() - wanted.keys())
        for version, row in wanted.items():
            # PostgreSQL can't store NUL.
            error = storable(self._keep_running(version, row).replace("\0", ""))
            if error != row.error:
                turned_on.filter(pk=row.pk).update(error=error)

    def stop(self) -> None:
        """Stop all runners. They store their last changes first."""
        super().stop()
        self._stop_runners(list(self._runners))

    def _keep_running(self, version: SettingsVersion, row: ContinuousBackup) -> str:
        """Start the backup's runner if necessary. Return the backup's current error, or ""."""
        if not row.cluster.is_monitored:
            return "the connection has no stored etcd user"
        if version not in self._runners:
            try:
                snapshot_directory.prepare(row.cluster)
                self._runners[version] = ConnectionRunner(row.cluster, row.keep_days)
            except TargetError as error:
                return str(error)
            except (SecretLost, ValueError) as error:
                return f"the connection's settings can't be used: {error}"
            self._runners[version].start()
        progress = self._runners[version].progress
        with suppress(TargetError, OSError):
            if hand_over_losses(row.cluster):
                progress.is_damage_new = True
        return progress.error

    def _stop_runners(self, versions: Collection[SettingsVersion]) -> None:
        runners = [self._runners.pop(version) for version in versions]
        for runner in runners:
            runner.stopping.set()  # signal all runners before waiting for any of them
        for runner in runners:
            runner.stop()
