"""The job that frees up space in the members' databases. Each of its steps is optional:

1. Compact the history at the chosen revision.
2. Defragment the members, one at a time.
3. Disarm the NOSPACE alarm, and test a write.

Before it defragments a member, the job waits until the cluster is healthy. It ignores the problems
that the user has accepted, such as a member that is down.
It always waits for an etcd member that an earlier job has left defragmenting."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import cast

from console.audit_log import etcdctl_for, recorded
from console.cluster_api import (
    ClusterError,
    Denied,
    OutcomeUnknown,
    Writer,
    maintenance,
    membership,
)
from console.domain.byte_size import bytesize
from console.domain.job_data import SpaceResult, SpaceStep
from console.domain.maintenance.plan import (
    Sizes,
    being_defragmented,
    next_to_defragment,
    problems,
    revision_text,
)
from console.domain.maintenance.sizes import forecast
from console.domain.maintenance.space import Space
from console.jobs.worker import Actor, Stopped, Worker, stage
from console.models import AuditRow, Cluster, Job
from console.monitoring.past_samples import sizes_in_use
from console.monitoring.recorder import planned_transfer
from console.monitoring.sampler import sampler
from kvserver.admin.health.facts import Member
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.model import Alarm, Health
from kvserver.admin.leadership import must_hand_over, successor

COMPACT = "compact"
DISARM = "disarm"
TEST = "test"
TITLES = {COMPACT: "Compact the history", DISARM: "Clear the NOSPACE alarm", TEST: "Test a write"}
FILE_SIZE = 0
"""An index into a step's `before` and `after`, which are [file size, bytes in use]."""
HEALTH_CHECKS_MAX = 120
HEALTH_CHECK_SECONDS = 1.0
TEST_LEASE_SECONDS = 10
MAKE_ROOM = "Compact more of the history, delete keys, or raise --quota-backend-bytes."
FULL_LEARNER = (
    "A Keydeck learner defragments itself by default. If the alarm stays, promote or remove the "
    "learner, then run this job again."
)


class Requests:
    """The requests that the job sends. They raise `ClusterError`. Tests replace this class."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._writer = Writer(cluster)

    def read_health(self) -> Health:
        return sampler.fresh(self._cluster).health

    def compact(self, revision: int) -> None:
        maintenance.compact(self._writer, revision)

    def defragment(
        self, member: Member, compacted: int, report: Callable[[float], None]
    ) -> Sizes | None:
        """Defragment `member` after it has finished compacting at revision `compacted` (0: don't
        wait). `report` gets the progress, from 0 to 1. Return the new sizes, or None if unknown."""
        return maintenance.defragment(self._writer, member, compacted, report)

    def move(self, leader: Member, target: Member) -> None:
        membership.move_leader(self._writer, leader, target)

    def disarm(self, alarm: Alarm) -> None:
        maintenance.disarm(self._writer, alarm.kind, alarm.member_id)

    def test_write(self) -> None:
        """Test whether the cluster accepts writes, by granting and revoking a lease. A full cluster
        refuses a grant just like a put, but a grant creates no revision."""
        self._writer.revoke_lease(self._writer.grant_lease(TEST_LEASE_SECONDS).id)

    def pause(self, seconds: float) -> None:
        time.sleep(seconds)


def space_steps(
    members: list[Member], *, compacts: bool = False, disarms: bool = False
) -> list[SpaceStep]:
    """Return the steps of a new job, in order. The ID of a member's step is the member's ID."""
    steps: list[SpaceStep] = []
    if compacts:
        steps.append(_step(TITLES[COMPACT], COMPACT))
    for member in members:
        step = _step(member.label, member.hex_id)
        step["before"] = _sizes(member)
        steps.append(step)
    if disarms:
        steps.append(_step(TITLES[DISARM], DISARM))
        steps.append(_step(TITLES[TEST], TEST))
    return steps


def _step(title: str, identity: str) -> SpaceStep:
    return cast(SpaceStep, stage(title, identity))  # its additional fields are optional


def _sizes(member: Member) -> list[int] | None:
    status = member.status
    return [status.db_size_bytes, status.db_in_use_bytes] if status else None


def _freed_bytes(step: SpaceStep) -> int:
    before, after = step["before"], step["after"]
    return max(0, before[FILE_SIZE] - after[FILE_SIZE]) if before and after else 0


class FreeSpace(Worker):
    aborted_text = "The remaining steps were not run."

    def __init__(self, job: Job, requests: Requests | None = None) -> None:
        super().__init__(job)
        self._requests = requests or Requests(job.cluster)
        self._etcdctl = etcdctl_for(job.cluster)
        self._result: SpaceResult = job.result
        self._revision = self._result.get("revision", 0)
        steps: list[SpaceStep] = job.steps
        self._members = [step for step in steps if step["id"] not in TITLES]
        """The steps that each defragment one member."""
        self._stages = {step["id"]: step for step in steps if step["id"] in TITLES}
        """The other steps (compact, disarm and test), by ID."""

    def work(self) -> str:
        growth = forecast(sizes_in_use(self.job.cluster), quota_bytes=0)
        try:
            self._run_stage(COMPACT, self._compact)
            self._defragment_members()
            self._run_stage(DISARM, self._disarm)
            self._run_stage(TEST, self._test_write)
        finally:
            sampler.forget(self.job.cluster)
        # Estimate the days until the first database reaches its quota.
        spaces = _spaces(self._requests.read_health())
        room = [
            space.quota_bytes - space.sizes.in_use_bytes for space in spaces if space.quota_bytes
        ]
        if growth and growth.bytes_a_day > 0 and room:
            days = max(0, min(room)) // growth.bytes_a_day
            self._result.update({"bytes_a_day": growth.bytes_a_day, "days": days})
        freed = sum(_freed_bytes(step) for step in self._members)
        text = f"Freed {bytesize(freed)}." if self._members else "New writes reuse the space."
        return f"The cluster accepts writes. {text}" if TEST in self._stages else text

    @contextmanager
    def _running(self, step: SpaceStep) -> Iterator[None]:
        """Mark a step as running. A `ClusterError` is recorded in the step, and ends the job."""
        step["detail"] = ""
        self.begin(step)
        began = time.monotonic()
        try:
            yield
        except ClusterError as error:
            if isinstance(error, OutcomeUnknown):
                step["state"] = "unknown"
            elif isinstance(error, Denied):
                step["state"] = "refused"
            else:
                step["state"] = "failed"
            step["detail"] = error.message
            advice = MAKE_ROOM if "space exceeded" in error.message else self.aborted_text
            raise Stopped(f"{step['member']}: {error.message}. {advice}") from None
        finally:
            step["seconds"] = round(time.monotonic() - began, 1)

    @contextmanager
    def _audited(self, action: str, target: str, command: str) -> Iterator[AuditRow]:
        with recorded(Actor.of(self.job), action, target, command=command) as row:
            yield row
            row.detail += f"job {self.job.pk}"

    def _run_stage(self, name: str, act: Callable[[], str]) -> None:
        if step := self._stages.get(name):
            self.check_allowed()
            with self._running(step):
                detail = act()
            self.finish(step, detail)

    def _compact(self) -> str:
        revision = self._revision
        command = self._etcdctl.line("compaction", str(revision), physical=True)
        with self._audited("compact", f"revision {revision}", command) as row:
            self._requests.compact(revision)
            row.revision_after = revision
        return f"Removed the history before revision {revision_text(revision)}."

    def _defragment_members(self) -> None:
        former_leaders: set[int] = set()
        while waiting := [step for step in self._members if step["state"] != "done"]:
            health = self._wait_until_healthy(waiting[0])
            row = next_to_defragment(health, {int(step["id"], 16) for step in waiting})
            if row is None:
                raise Stopped(
                    "The members that the job still had to defragment are no longer in the cluster."
                )
            step = next(step for step in waiting if step["id"] == row.member.hex_id)
            target = successor(health, row.member) if must_hand_over(row) else None
            if target is None:
                self._defragment(step, row.member)
            elif row.member.id in former_leaders:
                raise Stopped(
                    f"{row.member.label} is the leader again, so it wasn't defragmented. "
                    "Run the job again when the leader has stopped changing."
                )
            else:  # the next round waits until all members know the new leader
                former_leaders.add(row.member.id)
                self._transfer_leadership(step, row.member, target, health.term)

    def _wait_until_healthy(self, step: SpaceStep) -> Health:
        accepted = self._result.get("despite", ())
        checks = 0
        while checks < HEALTH_CHECKS_MAX:
            health = self._requests.read_health()
            self.check_allowed()
            rejected = [
                problem
                for problem in health.problems
                if problem.id is FindingId.CREDENTIALS_REJECTED
            ]
            if rejected and health.has_quorum and not any(row.member.status for row in health.rows):
                raise Stopped(f"{rejected[0].summary} {rejected[0].advice}")  # waiting can't help
            unaccepted = [
                text for subject, text in problems(health).items() if subject not in accepted
            ]
            if busy := being_defragmented(health):
                # An interrupted job's member must finish first, however long that takes.
                unaccepted = [f"{busy.label} is still being defragmented"]
            else:
                checks += 1
            if not unaccepted:
                step["state"] = "waiting"
                step["detail"] = ""
                return health
            step["state"] = "blocked"
            step["detail"] = f"because {', and '.join(unaccepted)}"
            self.save()
            self._requests.pause(HEALTH_CHECK_SECONDS)
        raise Stopped(
            f"The job didn't continue, {step['detail']}. "
            "To continue despite this problem, run the job again."
        )

    def _transfer_leadership(
        self, step: SpaceStep, leader: Member, target: Member, term: int
    ) -> None:
        command = self._etcdctl.at(leader.reached_at).line("move-leader", target.id)
        description = f"{leader.label} to {target.label}"
        with (
            self._running(step),
            self._audited("move leader", description, command),
            planned_transfer(self.job.cluster, term, target),
        ):
            self._requests.move(leader, target)
        step["state"] = "waiting"

    def _defragment(self, step: SpaceStep, member: Member) -> None:
        if member.status is None:
            raise Stopped(f"{member.label} isn't responding. Run the job again when it is back.")
        size_bytes = member.status.db_size_bytes
        # Keep the larger file size as the size before the job, because a Keydeck member may have
        # defragmented itself since this job's compaction.
        if not step["before"] or step["before"][FILE_SIZE] < size_bytes:
            step["before"] = _sizes(member)
        command = self._etcdctl.at(member.reached_at).line("defrag", command_timeout="1h")
        # From here on, the health polls know that the member is busy (monitoring/known_events.py).
        step["endpoint"] = member.reached_at
        step["pauses_member"] = not member.runs_keydeck

        def report(copied_fraction: float) -> None:
            step["detail"] = f"{copied_fraction * 100:.0f} % copied"
            self.save()

        with self._running(step), self._audited("defragment member", member.label, command) as row:
            after = self._requests.defragment(member, self._revision, report)
            row.detail = f"{size_bytes} to {after.size_bytes if after else '?'} bytes, "
        step["after"] = [after.size_bytes, after.in_use_bytes] if after else None
        self.finish(step)
        if after is None:
            raise Stopped(f"{member.label} was defragmented, but then stopped responding.")

    def _disarm(self) -> str:
        health = self._requests.read_health()
        usable = [row.member for row in health.rows if row.is_usable]
        for member in sorted(usable, key=lambda m: m.is_learner):
            space = Space.of(member.status) if member.status else None
            if space and space.is_full:
                advice = FULL_LEARNER if member.is_learner else MAKE_ROOM
                raise Stopped(f"{member.label} is still {space.used_percent} % full. {advice}")
        for alarm in nospace_alarms(health):
            target = f"{alarm.kind} on {alarm.member}"
            with self._audited("disarm alarm", target, self._etcdctl.line("alarm disarm")):
                self._requests.disarm(alarm)
        return "Writes are allowed again."

    def _test_write(self) -> str:
        self._requests.test_write()
        health = self._requests.read_health()
        learners = {row.member.id for row in health.rows if row.member.is_learner}
        if learners or any(row.is_running and not row.member.status for row in health.rows):
            # Wait and check again: a member that wasn't defragmented raises the alarm only when
            # it applies the write.
            self._requests.pause(2 * HEALTH_CHECK_SECONDS)
            health = self._requests.read_health()
        if names := ", ".join(alarm.member for alarm in nospace_alarms(health)):
            if any(alarm.member_id in learners for alarm in nospace_alarms(health)):
                raise Stopped(f"{names} raised the alarm again. {FULL_LEARNER}")
            raise Stopped(f"{names} raised the alarm again, and must be defragmented too.")
        return "A lease was granted and revoked."


def nospace_alarms(health: Health) -> list[Alarm]:
    return [alarm for alarm in health.alarms if alarm.kind == "NOSPACE"]


def _spaces(health: Health) -> list[Space]:
    return [Space.of(row.member.status) for row in health.rows if row.member.status]
