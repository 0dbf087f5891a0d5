"""Periodic tasks: scheduled snapshots, cleanup after interrupted jobs, and expiry of uploads.

The console can have several processes, but only one runs these tasks: the holder of the background
lease, a lock in the console's database. While the lease passes to another process, both might start
the same snapshot. To prevent this, a process first claims the snapshot by advancing the schedule's
`next_at` with a conditional UPDATE. A missed snapshot is taken immediately, and an interrupted one
is repeated once."""

from __future__ import annotations

import logging
from datetime import datetime, timedelta

from django.utils.timezone import now

from console.backups.saved_snapshots import archive
from console.cluster_api import clients
from console.cluster_api.personal_credentials import with_stored_user
from console.domain.backups import backup_index, uploads
from console.jobs import partial_uploads, runner, worker
from console.jobs.backups import snapshot_job
from console.jobs.transfer.plan import remove_old_plans
from console.jobs.worker import create_for
from console.models import Account, Cluster, Job, SnapshotSchedule
from console.monitoring.background import CLOCK_SKEW_MAX, lease
from console.monitoring.scheduled_snapshots import SCHEDULE

TICK_SECONDS = 5.0
BUSY_RETRY_SECONDS = 60.0

log = logging.getLogger(__name__)


def run_tasks() -> None:
    """Start scheduled snapshots and delete expired files."""
    # Don't mark jobs right after getting the lease: after a database outage, running jobs
    # need time to record a heartbeat again.
    if lease.held_seconds > 3 * worker.HEARTBEAT_SECONDS:
        worker.mark_interrupted(older_than_seconds=worker.SILENT_SECONDS_MAX)
    snapshot_job.discard_unfinished()
    start_due_snapshots()
    remove_expired_uploads()
    partial_uploads.remove_abandoned()
    remove_old_plans()
    for cluster in Cluster.objects.filter(etcd_cluster_id=""):
        clients.store_id(cluster)


def remove_expired_uploads(at: datetime | None = None) -> int:
    """Delete the uploaded backups that have expired by the time `at`; return their number."""
    snapshots = archive()
    removed = 0
    for path in uploads.expired(snapshots.directory, at or now()):
        backup_index.drop(path)
        path.unlink(missing_ok=True)
        log.info("removed %s of %s: the upload has expired", path.name, path.parent.name)
        removed += 1
    return removed


def start_due_snapshots(at: datetime | None = None) -> list[Job]:
    """Start every snapshot that is due. Each runs in its own thread.

    A snapshot is also due if it is planned more than one interval ahead, because the clock must
    have been set back since then."""
    at = at or now()
    started = []
    for schedule in SnapshotSchedule.objects.filter(is_on=True, next_at__isnull=False):
        next_at = at + timedelta(minutes=schedule.every_minutes)
        is_early = schedule.next_at and at < schedule.next_at <= next_at + CLOCK_SKEW_MAX
        if is_early and not _needs_repeating(schedule):
            continue
        unchanged = SnapshotSchedule.objects.filter(pk=schedule.pk, next_at=schedule.next_at)
        is_claimed = unchanged.update(next_at=next_at)
        if not is_claimed:
            continue
        try:
            cluster = with_stored_user(schedule.cluster)
            started.append(start_snapshot(cluster, None, is_scheduled=True))
        except worker.Busy:
            retry_at = at + timedelta(seconds=BUSY_RETRY_SECONDS)
            SnapshotSchedule.objects.filter(pk=schedule.pk).update(next_at=retry_at)
    return started


def _needs_repeating(schedule: SnapshotSchedule) -> bool:
    """Whether the latest snapshot was scheduled, and a restart has interrupted it. It is repeated
    only once, because the snapshot itself may have stopped the console."""
    jobs = list(Job.objects.filter(cluster_id=schedule.cluster_id, kind=Job.Kind.SNAPSHOT)[:2])
    interrupted = [job for job in jobs if job.state == Job.State.INTERRUPTED]
    if not jobs or jobs[0].account_name != SCHEDULE:
        return False
    return interrupted == jobs[:1]


def start_snapshot(
    cluster: Cluster, account: Account | None, *, address: str = "", is_scheduled: bool = False
) -> Job:
    """Start a job that saves a snapshot. Raises Busy if one is already being saved."""
    job = create_for(cluster, account, Job.Kind.SNAPSHOT, snapshot_job.stages(), address=address)
    if is_scheduled:
        job.account_name = SCHEDULE
        job.save(update_fields=["account_name"])
    runner.launch(job)
    return job
