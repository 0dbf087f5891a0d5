"""The background job that recovers a cluster whose database is full. It compacts, defragments every
member, disarms the NOSPACE alarm, and finally tests a write."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from console.audit_log import etcdctl_for, recorded
from console.cluster_api import ClusterError, Writer, maintenance
from console.domain.byte_size import bytesize
from console.domain.maintenance.preflight import SPACE_SHARE_MAX
from console.domain.maintenance.sizes import Forecast, forecast
from console.jobs.maintenance.defragmentation import (
    Defragmentation,
    Dependencies,
    dependencies_for,
    steps_of,
)
from console.jobs.worker import Actor, JobStep, Stopped, stage
from console.models import Cluster, Job
from console.monitoring.past_samples import sizes_in_use
from kvserver.admin.diagnosis import Alarm, Health
from kvserver.admin.observation import Member

COMPACT, DISARM, TEST = "compact", "disarm", "test"
TITLES = {
    COMPACT: "Compact old revisions",
    DISARM: "Clear the NOSPACE alarm",
    TEST: "Test a write",
}
TEST_LEASE_SECONDS = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class FreeSpaceDependencies(Dependencies):
    """The job's dependencies, which tests replace."""

    compact: Callable[[int], None]
    disarm: Callable[[Alarm], None]
    test_write: Callable[[], None]


def free_space_dependencies(cluster: Cluster) -> FreeSpaceDependencies:
    writer = Writer(cluster)
    common = dependencies_for(cluster)

    def disarm(alarm: Alarm) -> None:
        maintenance.disarm(writer, alarm.kind, alarm.member_id)

    def test_write() -> None:
        """Test that writes are accepted by granting a lease. A full cluster refuses that like a
        put, but it creates no key and no revision."""
        writer.revoke_lease(writer.grant_lease(TEST_LEASE_SECONDS).id)

    return FreeSpaceDependencies(
        read_health=common.read_health,
        defragment=common.defragment,
        move=common.move,
        compact=lambda revision: maintenance.compact(writer, revision, is_physical=True),
        disarm=disarm,
        test_write=test_write,
    )


def space_steps(members: list[Member]) -> list[JobStep]:
    return [
        stage(TITLES[COMPACT], COMPACT),
        *steps_of(members),
        stage(TITLES[DISARM], DISARM),
        stage(TITLES[TEST], TEST),
    ]


class FreeSpace(Defragmentation):
    """The job that frees space in a full cluster. `job.result["revision"]` is the revision to
    compact at, or 0 for none."""

    dependencies: FreeSpaceDependencies

    def __init__(self, job: Job, dependencies: FreeSpaceDependencies | None = None) -> None:
        super().__init__(job, dependencies or free_space_dependencies(job.cluster))
        self._growth = forecast(sizes_in_use(job.cluster), quota_bytes=0)

    @property
    def members(self) -> list[JobStep]:
        return [step for step in self.job.steps if step["id"] not in TITLES]

    def _step(self, name: str) -> JobStep:
        return next(step for step in self.job.steps if step["id"] == name)

    def work(self) -> str:
        self.check_allowed()
        self._timed(COMPACT, self._compact)
        super().work()
        self._timed(DISARM, self._disarm)
        self._timed(TEST, self._test)
        return self._result()

    def _timed(self, name: str, act: Callable[[], str]) -> None:
        """Run the job's stage `name` by calling `act`, which returns a result or raises
        `Stopped`."""
        step = self._step(name)
        self.begin(step)
        began = time.monotonic()
        try:
            self.finish(step, act())
        except ClusterError as error:
            step["detail"] = f"{TITLES[name]}: {error.code}: {error.message}"
            raise Stopped(step["detail"]) from None
        except Stopped as stopped:
            step["detail"] = stopped.detail
            raise
        finally:
            step["seconds"] = round(time.monotonic() - began, 1)

    def _compact(self) -> str:
        revision = self.job.result.get("revision", 0)
        if not revision:
            return "There are no old revisions."
        command = etcdctl_for(self.job.cluster).line("compaction", str(revision), physical=True)
        actor = Actor.of(self.job)
        with recorded(actor, "compact", f"revision {revision}", command=command) as row:
            self.dependencies.compact(revision)
            row.revision_after = revision
            row.detail = f"job {self.job.pk}"
        return f"Removed the history up to revision {revision}."

    def _disarm(self) -> str:
        health = self.dependencies.read_health()
        if full := _still_full(health):
            raise Stopped(
                f"The database is still {full} % full. Delete keys or raise --quota-backend-bytes, "
                "then start again."
            )
        alarms = [alarm for alarm in health.alarms if alarm.kind == "NOSPACE"]
        for alarm in alarms:
            command = etcdctl_for(self.job.cluster).line("alarm disarm")
            target = f"{alarm.kind} on {alarm.member}"
            with recorded(Actor.of(self.job), "disarm alarm", target, command=command) as row:
                self.dependencies.disarm(alarm)
                row.detail = f"job {self.job.pk}"
        return "Writes are allowed again." if alarms else "No alarm was raised."

    def _test(self) -> str:
        self.dependencies.test_write()
        return "A lease was granted and revoked."

    def _result(self) -> str:
        freed = sum(
            max(0, step["before"][0] - step["after"][0])
            for step in self.members
            if step["before"] and step["after"]
        )
        health = self.dependencies.read_health()
        self.job.result |= days_left(health, self._growth)
        return f"{self.job.cluster.name} accepts writes. Freed {bytesize(freed)}."


def _still_full(health: Health) -> int:
    """Return how much of its quota the fullest member uses, in percent. Return 0 if every member
    has enough room to avoid another NOSPACE alarm."""
    known = [row.member.status for row in health.rows if row.member.status]
    shares = [
        status.db_size_bytes / status.db_quota_bytes
        for status in known
        if status.db_quota_bytes > 0
    ]
    fullest = max(shares, default=0.0)
    return int(100 * fullest) if fullest > SPACE_SHARE_MAX else 0


def days_left(health: Health, growth: Forecast | None) -> dict[str, Any]:
    """Estimate when the quota is reached. Returns `bytes_a_day`, and `days` if the database
    grows."""
    known = [row.member.status for row in health.rows if row.member.status]
    free = [
        status.db_quota_bytes - status.db_in_use_bytes
        for status in known
        if status.db_quota_bytes > 0
    ]
    if growth is None or not free:
        return {}
    found = {"bytes_a_day": growth.bytes_a_day}
    if growth.bytes_a_day > 0:
        found["days"] = max(0, min(free)) // growth.bytes_a_day
    return found
