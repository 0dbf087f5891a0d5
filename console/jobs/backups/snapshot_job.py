"""The job that downloads and verifies a snapshot, then deletes old ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Protocol

from django.conf import settings
from django.utils.timezone import now

from console.audit_log import Outcome, etcdctl_for, note, recorded
from console.cluster_api import ClusterError, Reader
from console.cluster_api.snapshots import BackupError, BackupStatus, SnapshotStream, backup_status
from console.domain.backups import backup_index
from console.domain.backups.archive import Archive, ArchiveError, SavedSnapshot, to_remove
from console.jobs.worker import Actor, Step, Stopped, Worker, stage
from console.models import Cluster, Job, Snapshot, SnapshotSchedule
from console.monitoring.sampler import sampler
from kvserver.client.diagnosis import Health
from kvserver.client.observation import Member

SCHEDULE = "schedule"
RETRY_MINUTES = 15


class Stream(Protocol):
    revision: int
    total_bytes: int

    @property
    def sha256(self) -> str: ...

    def __iter__(self) -> Iterator[bytes]: ...
    def cancel(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Dependencies:
    """The job's dependencies, which tests replace."""

    choose: Callable[[], Member | None]
    stream: Callable[[Member], Stream]
    inspect: Callable[[str], BackupStatus] = backup_status


def dependencies_for(cluster: Cluster) -> Dependencies:
    reader = Reader(cluster)
    return Dependencies(
        lambda: source(sampler.snapshot(cluster).health),
        lambda member: SnapshotStream(reader, member),
    )


def archive() -> Archive:
    return Archive(settings.SNAPSHOT_DIR)


def source(health: Health, wanted: str = "") -> Member | None:
    """Choose the member to take a snapshot from: `wanted` if given, otherwise preferably a healthy
    follower. Learners are the last choice, because they refuse snapshots before etcd 3.4.28
    (spec/maintenance.md N6)."""
    rows = [row for row in health.rows if row.member.status and row.member.reached_at]
    if wanted:
        return next((row.member for row in rows if row.member.hex_id == wanted), None)
    rows.sort(key=lambda row: (row.member.is_learner, int(row.severity), row.is_leader))
    return rows[0].member if rows else None


def stages() -> list[Step]:
    return [
        stage("Saved", "save"),
        stage("Verified", "verify"),
        stage("Older ones removed", "retain"),
    ]


class SnapshotJob(Worker):
    def __init__(self, job: Job, dependencies: Dependencies | None = None) -> None:
        super().__init__(job)
        self.dependencies = dependencies or dependencies_for(job.cluster)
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
        discard_unfinished(self.job.cluster)
        self.check_allowed()
        save, verify, retain = self.job.steps
        self.begin(save)
        member = self.dependencies.choose()
        if member is None:
            raise Stopped("No member responds.")
        snapshot = self._row(member)
        try:
            self._save(snapshot, member, save, verify)
        except (ClusterError, ArchiveError, BackupError) as error:
            self._failed(snapshot, _error_text(error))
            raise Stopped(f"The snapshot was not saved: {_error_text(error)}.") from None
        except Stopped as stopped:
            self._failed(snapshot, stopped.detail)
            raise
        except BaseException:
            self._failed(snapshot, "internal console error")
            raise
        self.begin(retain)
        removed = apply_retention(self.job.cluster, Actor.of(self.job))
        self.finish(retain, f"{removed} removed" if removed else "none")
        return ""

    def _row(self, member: Member) -> Snapshot:
        cluster = self.job.cluster
        name = f"{cluster.slug}-{now():%Y%m%dT%H%M%SZ}-{self.job.pk}.db"
        return Snapshot.objects.create(
            cluster=cluster,
            file=f"{cluster.snapshot_directory}/{name}",
            is_scheduled=self.is_scheduled,
            account_name=self.job.account_name,
            member=member.label,
        )

    def _save(self, snapshot: Snapshot, member: Member, save: Step, verify: Step) -> None:
        command = etcdctl_for(self.job.cluster).at(member.reached_at)
        with recorded(
            Actor.of(self.job),
            "save snapshot",
            snapshot.file,
            command=command.line("snapshot save", snapshot.file.rpartition("/")[2]),
        ) as row:
            row.account_name = self.job.account_name
            stream = self.dependencies.stream(member)
            try:
                self.archive.check_space(stream.total_bytes)
                save["detail"] = f"from {member.label}"
                self.begin(save, stream.total_bytes)
                part = self.archive.write(snapshot.file, self._counted(stream, save))
            except Stopped as stopped:
                row.outcome, row.detail = Outcome.FAILED, stopped.detail
                raise
            finally:
                stream.cancel()
            self.finish(save, save["detail"])
            self.begin(verify)
            status: BackupStatus = self.dependencies.inspect(str(part))
            self.archive.rename_part(part, snapshot.file)
            snapshot.state = Snapshot.State.VERIFIED
            snapshot.size_bytes = stream.total_bytes
            snapshot.sha256 = stream.sha256
            snapshot.revision, snapshot.total_keys = status.revision, status.total_keys
            snapshot.save()
            self.finish(verify, f"Checksum verified, {status.total_keys} keys readable")
            row.revision_after = status.revision
            row.detail = f"{stream.total_bytes} bytes, sha256 {stream.sha256}"

    def _counted(self, stream: Stream, step: Step) -> Iterator[bytes]:
        done = 0
        for chunk in stream:
            done += len(chunk)
            self.count(step, done)
            yield chunk

    def _failed(self, snapshot: Snapshot, reason: str) -> None:
        self.archive.discard(snapshot.file)
        snapshot.state, snapshot.detail = Snapshot.State.FAILED, reason
        snapshot.save()


def _error_text(error: Exception) -> str:
    if isinstance(error, ClusterError):
        return f"{error.code}: {error.message}"
    return str(error)


def discard_unfinished(cluster: Cluster | None = None) -> None:
    """Discard the snapshots of interrupted jobs: those of `cluster`, whose lane the caller holds,
    or those of all clusters that have no running snapshot job."""
    rows = Snapshot.objects.filter(state=Snapshot.State.WRITING)
    saving = Job.objects.filter(lane=Job.Lane.SNAPSHOT, state=Job.State.RUNNING).values("cluster")
    for row in rows.filter(cluster=cluster) if cluster else rows.exclude(cluster__in=saving):
        archive().discard(row.file)
        row.state, row.detail = Snapshot.State.FAILED, "the console stopped while saving it"
        row.save()
        if row.is_scheduled:
            retry_sooner(row.cluster)


def apply_retention(cluster: Cluster, actor: Any) -> int:
    """Delete the snapshots that the cluster's schedule no longer keeps, and return their number."""
    schedule = SnapshotSchedule.objects.filter(cluster=cluster, is_on=True).first()
    if schedule is None:
        return 0
    verified = Snapshot.objects.filter(cluster=cluster, state=Snapshot.State.VERIFIED)
    kept = [SavedSnapshot(row.pk, row.taken_at) for row in verified]
    removed = 0
    for pk in to_remove(kept, schedule.keep_count, schedule.keep_days, now()):
        row = Snapshot.objects.get(pk=pk)
        backup_index.drop(archive().path(row.file))
        existed = archive().remove(row.file)
        row.state, row.removed_at = Snapshot.State.REMOVED, now()
        row.detail = "by retention" if existed else "the file was already missing"
        row.save()
        detail = f"by retention: keep {schedule.keep_count}"
        detail += f", {schedule.keep_days} days" if schedule.keep_days else ""
        note(
            actor,
            "remove snapshot",
            row.file,
            cluster=cluster,
            detail=detail,
            account_name=SCHEDULE,
        )
        removed += 1
    return removed


def retry_sooner(cluster: Cluster) -> None:
    """Schedule the next snapshot earlier than usual, because the last one has failed."""
    schedule = SnapshotSchedule.objects.filter(cluster=cluster, is_on=True).first()
    if schedule and schedule.next_at:
        soon = now() + timedelta(minutes=min(schedule.every_minutes, RETRY_MINUTES))
        if soon < schedule.next_at:
            SnapshotSchedule.objects.filter(pk=schedule.pk).update(next_at=soon)
