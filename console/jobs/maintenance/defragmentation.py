"""The background job that defragments one member, or all members one after another. It continues
with the next member only when the cluster is healthy."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

from console.audit_log import etcdctl_for, recorded
from console.cluster_api import (
    ClusterError,
    Denied,
    OutcomeUnknown,
    Writer,
    maintenance,
    membership,
)
from console.domain.maintenance.plan import Sizes, blockers, is_due, next_of, successor
from console.jobs.worker import Actor, JobStep, Stopped, Worker
from console.models import Cluster, Job
from kvserver.admin.diagnosis import Health, MemberHealth
from kvserver.admin.observation import Member

HEALTH_CHECKS_MAX = 120
HEALTH_CHECK_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class Dependencies:
    """The job's dependencies, which tests replace."""

    read_health: Callable[[], Health]
    defragment: Callable[[Member], Sizes | None]
    move: Callable[[Member, Member], None]
    """A function that transfers the leadership, given the current leader and the new one."""
    pause: Callable[[float], None] = time.sleep


def dependencies_for(cluster: Cluster) -> Dependencies:
    writer = Writer(cluster)
    return Dependencies(
        read_health=writer.health,
        defragment=lambda member: maintenance.defragment(writer, member),
        move=lambda leader, target: membership.move_leader(writer, leader, target),
    )


def steps_of(members: list[Member]) -> list[JobStep]:
    """Create a pending job step for the defragmentation of each member."""
    return [
        {
            "id": member.hex_id,
            "member": member.label,
            "state": "waiting",
            "before": [member.status.db_size_bytes, member.status.db_in_use_bytes]
            if member.status
            else None,
            "after": None,
            "detail": "",
        }
        for member in members
    ]


class Defragmentation(Worker):
    aborted_text = "Stopped. The remaining members were not changed."

    def __init__(self, job: Job, dependencies: Dependencies | None = None) -> None:
        super().__init__(job)
        self.dependencies = dependencies or dependencies_for(job.cluster)
        self._has_moved = False

    @property
    def members(self) -> list[JobStep]:
        """The steps that defragment a member. Subclasses may have other steps too."""
        return self.job.steps

    @property
    def _is_rolling(self) -> bool:
        return self.job.kind != Job.Kind.DEFRAGMENT

    def work(self) -> str:
        while waiting := [step for step in self.members if step["state"] in {"waiting", "blocked"}]:
            health = self._wait_until_healthy()
            row = next_of(health, {int(step["id"], 16) for step in waiting})
            if row is None:
                raise Stopped("The remaining members are no longer in the cluster.")
            step = next(s for s in waiting if s["id"] == row.member.hex_id)
            target = self._successor(health, row)
            if target is None:
                self._run_step(step, row)
            else:  # the next round waits until all members know the new leader
                self._transfer_leadership(step, row.member, target)
        if all(step["state"] == "skipped" for step in self.members):
            return "No member was defragmented."
        return ""

    def _wait_until_healthy(self) -> Health:
        """Wait until the cluster is healthy, the job is aborted, or the time is over."""
        for _ in range(HEALTH_CHECKS_MAX):
            health = self.dependencies.read_health()
            self.check_allowed()
            reasons = blockers(health) if self._is_rolling else ()
            if not reasons:
                return health
            self._note_blocked(reasons)
            self.dependencies.pause(HEALTH_CHECK_SECONDS)
        raise Stopped(f"The cluster didn't become healthy: {reasons[0]}.")

    def _note_blocked(self, reasons: tuple[str, ...]) -> None:
        step = next(s for s in self.members if s["state"] in {"waiting", "blocked"})
        step["state"], step["detail"] = "blocked", "waits: " + ", ".join(reasons)
        self.save()

    def _successor(self, health: Health, row: MemberHealth) -> Member | None:
        """If the member `row` is the leader, choose a member to take over before `row` is
        defragmented. Otherwise return None."""
        if not self._is_rolling or not row.is_leader or self._has_moved:
            return None
        if not is_due(row, self.job.threshold_percent):
            return None
        return successor(health, row.member)

    def _transfer_leadership(self, step: JobStep, leader: Member, target: Member) -> None:
        """Move the leadership to `target` before `leader` is defragmented, at most once per job."""
        self._has_moved = True
        description = f"{leader.label} to {target.label}"
        step["state"], step["detail"] = "blocked", f"transferring leadership to {target.label}"
        self.save()
        command = etcdctl_for(self.job.cluster).at(leader.reached_at)
        line = command.line("move-leader", target.id)
        try:
            with recorded(Actor.of(self.job), "move leader", description, command=line) as row:
                self.dependencies.move(leader, target)
                row.detail = f"job {self.job.pk}"
        except ClusterError as error:
            step["state"] = failed_as(error)
            step["detail"] = f"leadership not transferred: {error.code}: {error.message}"
            self.save()
            raise Stopped(
                f"{leader.label} couldn't transfer leadership to {target.label}."
            ) from None

    def _run_step(self, step: JobStep, row: MemberHealth) -> None:
        """Defragment the member `row` and record the result in the job's `step`."""
        member = row.member
        if member.status is None:
            step["state"], step["detail"] = "failed", member.failure or "no answer"
            self.save()
            raise Stopped(f"{member.label} isn't responding.")
        before = Sizes.of(member.status)
        step["before"], step["detail"] = [before.size_bytes, before.in_use_bytes], ""
        if not is_due(row, self.job.threshold_percent):
            step["state"] = "skipped"
            step["detail"] = f"{before.free_percent} % free: below {self.job.threshold_percent} %"
            self.save()
            return
        step["state"] = "running"
        self.save()
        try:
            after = self._defragment(member, before)
        except ClusterError as error:
            step["state"] = failed_as(error)
            step["detail"] = f"{error.code}: {error.message}"
            self.save()
            raise Stopped(
                f"{member.label}: {step['state']}. The remaining members were not changed."
            ) from None
        if after is None:
            step["state"] = "done"
            self.save()
            raise Stopped(f"{member.label} was defragmented, but then stopped responding.")
        step["state"], step["after"] = "done", [after.size_bytes, after.in_use_bytes]
        self.save()

    def _defragment(self, member: Member, before: Sizes) -> Sizes | None:
        job = self.job
        command = defragment_command(job.cluster, member)
        with recorded(Actor.of(job), "defragment member", member.label, command=command) as row:
            after = self.dependencies.defragment(member)
            size = after.size_bytes if after else "unknown"
            row.detail = f"{before.size_bytes} to {size} bytes, job {job.pk}"
            return after


def defragment_command(cluster: Cluster, member: Member) -> str:
    endpoint = member.reached_at or next(iter(member.endpoints), "")
    return etcdctl_for(cluster).at(endpoint).line("defrag")


def failed_as(error: ClusterError) -> str:
    if isinstance(error, OutcomeUnknown):
        return "unknown"
    return "refused" if isinstance(error, Denied) else "failed"
