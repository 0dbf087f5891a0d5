"""The job that saves a snapshot of a cluster in the console's snapshot directory.

A user or a schedule starts it. The job downloads the snapshot from one member, and then uses
`kvserver.backup` to verify and store the file and to delete expired snapshots."""

from __future__ import annotations

import os
import tempfile
from dataclasses import replace
from datetime import timedelta
from math import ceil
from typing import Any, BinaryIO

from django.utils.timezone import now

from console.audit_log import Outcome, etcdctl_for, note, recorded
from console.backups import snapshot_directory
from console.backups.saved_snapshots import KEPT, archive
from console.cluster_api import ClusterError, Reader
from console.cluster_api.maintenance import hashes_now
from console.cluster_api.snapshots import SnapshotStream
from console.domain.backups.archive import ArchiveError
from console.domain.disk_space import RESERVE_BYTES, room_in
from console.domain.job_data import JobStep
from console.jobs.worker import Actor, Stopped, Worker, stage, steps_of
from console.models import Cluster, Job, Snapshot, SnapshotSchedule
from console.monitoring.sampler import sampler
from console.monitoring.scheduled_snapshots import SCHEDULE
from kvserver import backup
from kvserver.admin.health.facts import Member
from kvserver.admin.health.hashes import majority
from kvserver.admin.health.model import Health
from kvserver.admin.snapshot_files import backup_status
from kvserver.errors import BackupError

RETRY_MINUTES = 15
FAILURES = (ClusterError, ArchiveError, BackupError, OSError)


def source(health: Health, wanted: str = "") -> Member | None:
    """Choose the member to take a snapshot from. Return None if no such member responds.

    `wanted` is the hexadecimal ID of a specific member. Without it, these rules apply in order:

    1. Avoid stalled members, because their snapshots would hang.
    2. Avoid learners, which refuse snapshots before etcd 3.4.28 (spec/maintenance.md N6).
    3. Prefer members with current data. Without a quorum, that means the longest log.
    4. Prefer the healthiest member, and a follower to the leader."""
    rows = [row for row in health.rows if row.member.status and row.member.reached_at]
    if wanted:
        return next((row.member for row in rows if row.member.hex_id == wanted), None)
    # Sorting is stable, so the last sort has the highest priority.
    rows.sort(key=lambda row: (row.severity, row.is_leader))
    if health.has_quorum:
        rows.sort(key=lambda row: (row.member.is_learner, not row.is_dependable))
    else:
        rows.sort(key=lambda row: (row.member.is_learner, row.raft_lag))
    rows.sort(key=lambda row: row.is_stalled)
    return rows[0].member if rows else None


def intact_source(reader: Reader, health: Health) -> Member | None:
    """Choose a member with intact data to take a snapshot from.

    If the members' data differs, choose among the majority that has the same hash. The CORRUPT
    alarm doesn't decide this, because it may name an intact member. Raises `Stopped` if there is no
    such majority."""
    if not health.is_corrupt:
        return source(health)
    hashes, _ = hashes_now(reader, health)
    intact = majority(hashes)
    if not intact:
        raise Stopped(
            "The members' data differs, and it isn't known which data is right. "
            "Download a snapshot from each member instead."
        )
    rows = tuple(row for row in health.rows if row.member.label in intact)
    return source(replace(health, rows=rows))


def stages() -> list[JobStep]:
    return [
        stage("Saved", "save"),
        stage("Verified", "verify"),
        stage("Older snapshots removed", "retain"),
    ]


class SnapshotJob(Worker):
    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.reader = Reader(job.cluster)
        self.archive = archive()
        self.is_scheduled = job.account_name == SCHEDULE

    def run(self) -> None:
        super().run()
        if self.is_scheduled and self.job.state == Job.State.STOPPED:
            retry_sooner(self.job.cluster)

    def check_allowed(self) -> None:
        """Raise `Stopped` if the job was aborted or its account has lost the required role. The
        role isn't checked for scheduled snapshots."""
        if not self.is_scheduled:
            super().check_allowed()
        elif Job.objects.filter(pk=self.job.pk, abort_asked=True).exists():
            raise Stopped(self.aborted_text, Job.State.ABORTED)

    def work(self) -> str:
        """Save a snapshot, then delete the expired snapshots. Raises `Stopped` if a step fails or
        the job may not continue."""
        discard_unfinished(self.job.cluster)
        self.check_allowed()
        save, verify, retain = steps_of(self.job)
        self.begin(save)
        snapshot = self._create_row()
        try:
            folder = self._save(snapshot, save, verify)
        except FAILURES as error:
            self._mark_failed(snapshot, _error_text(error))
            raise Stopped(f"The snapshot was not saved: {_error_text(error)}.") from None
        except Stopped as stopped:
            self._mark_failed(snapshot, stopped.detail)
            raise
        except BaseException:
            self._mark_failed(snapshot, "internal console error")
            raise
        self.begin(retain)
        try:
            removed = apply_retention(self.job.cluster, folder, Actor.of(self.job))
        except (ArchiveError, BackupError) as error:
            raise Stopped(f"Older snapshots were not removed: {error}.") from None
        self.finish(retain, f"{removed} removed" if removed else "none")
        return ""

    def _create_row(self) -> Snapshot:
        return Snapshot.objects.create(
            cluster=self.job.cluster,
            is_scheduled=self.is_scheduled,
            account_name=self.job.account_name,
        )

    def _save(self, snapshot: Snapshot, save: JobStep, verify: JobStep) -> str:
        """Download and store a snapshot. Return its folder, relative to the archive."""
        cluster = self.job.cluster
        # A cached poll may list a member that has just failed.
        member = intact_source(self.reader, sampler.fresh(cluster).health)
        if member is None:
            raise Stopped("No member responds, so no snapshot can be taken.")
        snapshot.member = member.label
        snapshot.save()
        command = etcdctl_for(cluster).at(member.reached_at).line("snapshot save", snapshot.name)
        snapshot_directory.prepare(cluster)
        with (
            recorded(Actor.of(self.job), "save snapshot", snapshot.name, command=command) as row,
            tempfile.TemporaryFile(dir=self.archive.directory) as file,
        ):
            row.account_name = self.job.account_name
            save["detail"] = f"from {member.label}"
            try:
                stream = self._download(member, file, save)
            except Stopped as stopped:
                row.outcome = Outcome.FAILED
                row.detail = stopped.detail
                raise
            self.begin(verify)
            folder = self._store(snapshot, stream, file)
            self.finish(verify, f"Checksum verified, {snapshot.total_keys} keys readable")
            row.revision_after = snapshot.revision
            row.detail = f"{stream.total_bytes} bytes, sha256 {stream.sha256}"
        return folder

    def _download(self, member: Member, file: BinaryIO, step: JobStep) -> SnapshotStream:
        stream = SnapshotStream(self.reader, member)
        try:
            room = room_in(self.archive.directory)
            room.require(2 * stream.total_bytes)  # for the download and its copy
            self.begin(step, stream.total_bytes)
            for chunk in stream:
                room.check(len(chunk))
                file.write(chunk)
                self.count(step, file.tell())
        finally:
            stream.cancel()
        self.finish(step, step["detail"])
        return stream

    def _store(self, snapshot: Snapshot, stream: SnapshotStream, file: BinaryIO) -> str:
        folder = f"{self.job.cluster.snapshot_directory}/{stream.cluster_id:x}"
        time = snapshot.taken_at.timestamp()
        snapshot_directory.require(self.job.cluster)
        stored = backup.store_snapshot(_target(folder), file, stream.cluster_id, time)
        snapshot.file = f"{folder}/{stored.name}"
        status = backup_status(str(self.archive.path(snapshot.file)))
        snapshot.state = Snapshot.State.VERIFIED
        snapshot.size_bytes = stored.size_bytes
        snapshot.sha256 = stream.sha256
        snapshot.revision = status.revision
        snapshot.total_keys = status.total_keys
        snapshot.save()
        return folder

    def _mark_failed(self, snapshot: Snapshot, reason: str) -> None:
        snapshot.state = Snapshot.State.FAILED
        snapshot.detail = reason
        snapshot.save()
        if snapshot.file:  # remove the file, or retention would count it as a valid snapshot
            self.archive.remove(snapshot.file)


def _target(folder: str) -> backup.Target:
    return backup.open_target(str(archive().path(folder)), reserve_bytes=RESERVE_BYTES)


def _error_text(error: Exception) -> str:
    if isinstance(error, ClusterError):
        return f"the request to {error.endpoint} failed: {error.message}"
    return str(error)


def discard_unfinished(cluster: Cluster | None = None) -> None:
    """Mark the snapshots of interrupted jobs as failed.

    A snapshot job passes its `cluster` before it begins. Without `cluster`, this applies to all
    clusters that have no running snapshot job."""
    rows = Snapshot.objects.filter(state=Snapshot.State.WRITING)
    saving = Job.objects.filter(lane=Job.Lane.SNAPSHOT, state=Job.State.RUNNING).values("cluster")
    unfinished = rows.filter(cluster=cluster) if cluster else rows.exclude(cluster__in=saving)
    for row in unfinished:
        row.state = Snapshot.State.FAILED
        row.detail = "the console stopped while saving it"
        row.save()
        if row.is_scheduled:
            retry_sooner(row.cluster)


def apply_retention(cluster: Cluster, folder: str, actor: Any) -> int:
    """Delete the expired snapshots in `folder`, and return the number of deleted snapshots.

    Each cluster ID has its own folder, so a connection has several folders if its cluster was
    replaced. When a snapshot in `folder` expires, the older snapshots in the other folders are
    deleted too. In every folder, the last snapshot of each timeline is kept, because a restore
    that keeps the cluster ID begins a new timeline.

    `actor` is recorded in the audit log."""
    schedule = SnapshotSchedule.objects.filter(cluster=cluster, is_on=True).first()
    count = schedule.keep_count if schedule else 0
    days = schedule.keep_days if schedule else 0
    # Keep as many as the schedule takes in `days`, or a clock that is ahead would expire them all.
    count_min = ceil(days * 24 * 60 / schedule.every_minutes) if schedule else 0
    retention = backup.Retention(seconds=days * 86400.0, snapshots=count, snapshots_min=count_min)
    deleted = backup.apply_retention(_target(folder), retention, now().timestamp())
    kept = cluster.snapshots.filter(state__in=KEPT)
    rows = list(kept.filter(file__in=[f"{folder}/{old.name}" for old in deleted]))
    in_other_folders = kept.exclude(file__startswith=f"{folder}/").order_by("pk")
    last_by_timeline = {
        (os.path.dirname(row.file), backup.timeline_of_file(row.file)): row
        for row in in_other_folders
    }
    newest_expired = max((row.pk for row in rows), default=0)
    rows += [
        row
        for row in in_other_folders
        if row.pk < newest_expired and row not in last_by_timeline.values()
    ]
    detail = f"by retention: keep {count}" + (f", {days} days" if days else "")
    for row in rows:
        archive().remove(row.file)
        row.state = Snapshot.State.REMOVED
        row.detail = "by retention"
        row.save()
        note(
            actor,
            "remove snapshot",
            row.name,
            cluster=cluster,
            detail=detail,
            account_name=SCHEDULE,
        )
    return len(rows)


def retry_sooner(cluster: Cluster) -> None:
    """Schedule the next snapshot earlier than usual, because the last one has failed."""
    schedule = SnapshotSchedule.objects.filter(cluster=cluster, is_on=True).first()
    if schedule and schedule.next_at:
        soon = now() + timedelta(minutes=min(schedule.every_minutes, RETRY_MINUTES))
        if soon < schedule.next_at:
            SnapshotSchedule.objects.filter(pk=schedule.pk).update(next_at=soon)
