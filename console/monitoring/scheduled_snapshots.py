"""Reports whether a connection's scheduled snapshots fail, are late or can't be restored. The
alerts and the Backups page both use the result, so they agree."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from django.db.models import Q
from django.utils.timezone import localtime, now

from console.backups import saved_snapshots, snapshot_directory
from console.backups.saved_snapshots import KEPT
from console.domain.alerts import (
    BACKUP_GRACE,
    BACKUP_OVERDUE,
    CHECKS_MIN,
    DIRECTORY_MISSING,
    Problem,
    backup_delay,
    backup_failure,
)
from console.models import Cluster, Job, Snapshot, SnapshotSchedule
from console.monitoring.background import CLOCK_SKEW_MAX

SCHEDULE = "schedule"
"""The account name that is recorded for scheduled snapshots."""


@dataclass(frozen=True, slots=True)
class ScheduleState:
    schedule: SnapshotSchedule
    last: Snapshot | None
    """The newest snapshot that can be restored."""
    problems: list[Problem]

    @property
    def status(self) -> str:
        """One of "off", "overdue", "failing", "starting" and "on"."""
        if not self.schedule.is_on:
            return "off"
        if any(problem.kind == BACKUP_OVERDUE for problem in self.problems):
            return "overdue"
        if self.problems:
            return "failing"
        return "on" if self.last else "starting"


def schedule_state(cluster: Cluster) -> ScheduleState:
    schedule = SnapshotSchedule.objects.filter(cluster=cluster).first()
    last = None
    lost: dict[str, Snapshot] = {}  # by state, the newest of the unusable snapshots after `last`
    for row in cluster.snapshots.filter(state__in=KEPT):
        state = saved_snapshots.state_of(row)
        if state == Snapshot.State.VERIFIED:
            last = row
            break
        lost.setdefault(state, row)
    if not (schedule and schedule.is_on):
        return ScheduleState(schedule or SnapshotSchedule(cluster=cluster), last, [])
    if snapshot_directory.is_missing():
        failures = [DIRECTORY_MISSING]
    else:
        failures = [*_failed_attempt(cluster), *map(_lost_file, lost, lost.values())]
    if not (last or failures) and _were_all_removed(schedule):
        text = "All snapshots have been removed. Save a new one, or wait for the next."
        failures = [backup_failure("no snapshot", text, CHECKS_MIN)]
    return ScheduleState(schedule, last, [*failures, *_delay(schedule)])


def _were_all_removed(schedule: SnapshotSchedule) -> bool:
    """Whether the newest snapshot was removed, and the next one isn't due yet."""
    newest = schedule.cluster.snapshots.exclude(state=Snapshot.State.FAILED).first()
    is_waiting = schedule.next_at and schedule.next_at > now()
    return bool(is_waiting and newest and newest.state == Snapshot.State.REMOVED)


def _failed_attempt(cluster: Cluster) -> list[Problem]:
    """Report the last scheduled job if it has failed, and no snapshot was saved since. An
    interrupted job counts only if the next one is interrupted too, because it is repeated once."""
    failed = Q(account_name=SCHEDULE, state__in=(Job.State.STOPPED, Job.State.INTERRUPTED))
    jobs = list(cluster.jobs.filter(failed | Q(state=Job.State.DONE), kind=Job.Kind.SNAPSHOT)[:2])
    if jobs and jobs[0].state == Job.State.INTERRUPTED:
        del jobs[0]
    if not jobs or jobs[0].state == Job.State.DONE:
        return []
    text = f"The last scheduled snapshot failed. {jobs[0].detail}"
    return [backup_failure("scheduled snapshot not saved", text)]


def _lost_file(state: str, row: Snapshot) -> Problem:
    text = f"The file of the snapshot of {row.label} is {state}. Save a new snapshot."
    return backup_failure(f"snapshot {state}", text)


def _delay(schedule: SnapshotSchedule) -> list[Problem]:
    taken = schedule.cluster.snapshots.filter(state__in=(*KEPT, Snapshot.State.REMOVED))
    due_at = schedule.changed_at
    if newest := taken.filter(taken_at__lte=now() + CLOCK_SKEW_MAX).first():
        due_at = max(due_at, newest.taken_at + timedelta(minutes=schedule.every_minutes))
    if now() <= due_at + BACKUP_GRACE:
        return []
    text = f"The snapshot that was due at {localtime(due_at):%Y-%m-%d %H:%M %Z} hasn't been saved."
    return [backup_delay("scheduled snapshot", text)]
