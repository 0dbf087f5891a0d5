"""Creates and runs jobs: actions that take too long for an HTTP request, such as a defragmentation.

A job is a database row with a list of steps. A thread of the process that created the job runs the
steps, and saves the row before and after each step. Between steps, the thread checks whether the
job was aborted and whether the account still has permission.

The process may crash, so it regularly writes a heartbeat time to the row (runner.py). A job without
a recent heartbeat is marked as interrupted. If its thread is still running, the thread stops when
it next saves the row."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, ClassVar

from django.db import IntegrityError, OperationalError, transaction
from django.utils.timezone import now

from console.audit_log import client_address
from console.database.encoding import explain_encoding, storable_json
from console.domain.disk_space import DISK_FULL, is_disk_full
from console.domain.job_data import JobResult, JobStep, StepState
from console.domain.roles import Role
from console.models import Account, Cluster, Job

HEARTBEAT_SECONDS = 3.0
SILENT_SECONDS_MAX = 30.0
"""The time without a heartbeat after which a running job counts as interrupted."""

PROGRESS_SECONDS = 0.5
"""How often a running job saves its progress counter to the database."""

KEY_WRITES = (Job.Kind.RESTORE, Job.Kind.COPY, Job.Kind.IMPORT, Job.Kind.MOVE, Job.Kind.DELETE)
LANES = {
    Job.Kind.SIZES: Job.Lane.SCAN,
    Job.Kind.SNAPSHOT: Job.Lane.SNAPSHOT,
    Job.Kind.OPEN: Job.Lane.OPEN,
    Job.Kind.COMPARE: Job.Lane.COMPARE,
    **dict.fromkeys(KEY_WRITES, Job.Lane.KEYS),
}
"""Maps each job kind to its lane (default `MEMBERS`). A lane is a group of job kinds that must not
run at the same time on one cluster."""

READS_ONLY = frozenset({Job.Kind.SIZES, Job.Kind.SNAPSHOT, Job.Kind.OPEN, Job.Kind.COMPARE})
"""The job kinds that don't change the cluster, and so are allowed on read-only connections."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Actor:
    """Who started a job. Audit rows use it in place of the HTTP request, which has ended."""

    user: Account | None
    cluster: Cluster
    META: dict[str, str]

    @classmethod
    def of(cls, job: Job) -> Any:
        return cls(job.account, job.cluster, {"REMOTE_ADDR": job.address})


class Stopped(Exception):
    """Raised to end a job early. `detail` is shown on the job's page."""

    def __init__(self, detail: str, state: str = Job.State.STOPPED) -> None:
        super().__init__(detail)
        self.detail = detail
        self.state = state


class Busy(Exception):
    """A job can't start because a conflicting job is running on the same cluster."""


def create(
    request: Any, kind: str, steps: Sequence[JobStep], result: JobResult | None = None
) -> Job:
    """Create a job on the request's cluster, and record the user's account and IP address. Raises
    `Busy` if a conflicting job is running on the cluster."""
    address = client_address(request)
    return create_for(request.cluster, request.user, kind, steps, result, address=address)


def create_for(
    cluster: Cluster,
    account: Account | None,
    kind: str,
    steps: Sequence[JobStep],
    result: JobResult | None = None,
    *,
    address: str = "",
) -> Job:
    """Create the row of a new job. Raises `Busy` if a conflicting job is running on the cluster."""
    try:
        with transaction.atomic():
            return Job.objects.create(
                kind=kind,
                lane=LANES.get(Job.Kind(kind), Job.Lane.MEMBERS),
                cluster=cluster,
                account=account,
                account_name=account.username if account else "",
                address=address,
                steps=steps,
                result=result or {},
                heartbeat_at=now(),
            )
    except IntegrityError:
        raise Busy from None


def stage(title: str, identity: str, total: int = 0) -> JobStep:
    """Create a job step that hasn't started. `identity` is its ID."""
    return {
        "id": identity,
        "member": title,
        "state": "waiting",
        "detail": "",
        "done": 0,
        "total": total,
        "before": None,
        "after": None,
        "seconds": None,
    }


def steps_of(job: Job) -> list[JobStep]:
    """Return the job's steps, with the type that those of all kinds of jobs have in common."""
    return job.steps


def mark_interrupted(older_than_seconds: float = 0, among: Iterable[int] | None = None) -> int:
    """Mark running jobs without a recent heartbeat as interrupted, and return their number.

    If `among` is given, only the jobs with these primary keys are considered."""
    running = Job.objects.filter(state=Job.State.RUNNING)
    running.filter(heartbeat_at__gt=now()).update(heartbeat_at=now())  # the clock was set back
    silent = running.filter(heartbeat_at__lte=now() - timedelta(seconds=older_than_seconds))
    if among is not None:
        silent = silent.filter(pk__in=among)
    with transaction.atomic():
        jobs = list(silent.select_for_update())
        for job in jobs:
            for step in steps_of(job):
                if step["state"] == "running":
                    step["state"], step["detail"] = _unfinished(job)
            close(
                job, Job.State.INTERRUPTED, "The console stopped or lost its database connection."
            )
    return len(jobs)


def _unfinished(job: Job) -> tuple[StepState, str]:
    """Return the state and the detail for the step during which a job was interrupted."""
    if job.kind in READS_ONLY or job.kind in KEY_WRITES:
        return "interrupted", ""
    return "unknown", "the member may have finished this step"


def close(job: Job, state: str, detail: str) -> None:
    """Save the final `state` of a job, unless the job has already ended."""
    for step in steps_of(job):
        if step["state"] in {"waiting", "blocked"}:
            step["state"] = "not run"
    job.state = state
    job.detail = detail
    _update(job, "state", "detail", "steps", "result")


def _update(job: Job, *fields: str) -> bool:
    """Save the fields unless the job has ended meanwhile. Return whether they were saved."""
    running = Job.objects.filter(pk=job.pk, state=Job.State.RUNNING)
    return bool(running.update(**{name: storable_json(getattr(job, name)) for name in fields}))


class Worker:
    """The base class of all jobs. An instance is only used by the job's thread."""

    needs: ClassVar[Role] = Role.OPERATOR
    aborted_text: ClassVar[str] = "Stopped by request."

    def __init__(self, job: Job) -> None:
        self.job = job
        self._saved_at = 0.0

    def run(self) -> None:
        try:
            detail = self.work()
            state = str(Job.State.DONE)
        except Stopped as stopped:
            state = stopped.state
            detail = stopped.detail
        except OperationalError:
            raise  # the heartbeats end, and the job is marked as interrupted
        except Exception as error:
            log.exception("job %d failed", self.job.pk)
            state = Job.State.STOPPED
            internal = f"Internal console error: {type(error).__name__}."
            detail = DISK_FULL if is_disk_full(error) else explain_encoding(error) or internal
        for step in steps_of(self.job):
            if step["state"] == "running":
                step["state"] = "aborted" if state == Job.State.ABORTED else "failed"
        close(self.job, state, detail)

    def work(self) -> str:
        """Do the job and return a note for its page. Raises `Stopped` to end the job early."""
        raise NotImplementedError

    def check_allowed(self) -> None:
        """Raise `Stopped` if the job was aborted, its account has lost the required role, or it
        writes and the connection has become read-only."""
        fresh = Job.objects.select_related("cluster", "account").get(pk=self.job.pk)
        if fresh.abort_asked:
            raise Stopped(self.aborted_text, Job.State.ABORTED)
        role = fresh.account.role_on(fresh.cluster) if fresh.account else None
        if role is None or role < self.needs:
            raise Stopped(f"{fresh.account_name} no longer has the {self.needs.label} role.")
        if fresh.cluster.is_read_only and self.job.kind not in READS_ONLY:
            raise Stopped("The connection has become read-only.")

    def begin(self, step: JobStep, total: int = 0) -> None:
        step["state"] = "running"
        step["total"] = total
        self.save()

    def count(self, step: JobStep, done: int) -> None:
        """Set a step's progress to `done`, saving it periodically. Raises `Stopped` after an
        abort."""
        step["done"] = done
        if time.monotonic() - self._saved_at >= PROGRESS_SECONDS:
            self.save()
            self.check_allowed()

    def finish(self, step: JobStep, detail: str = "") -> None:
        step["state"] = "done"
        step["detail"] = detail
        self.save()

    def save(self) -> None:
        """Save the steps and a heartbeat. Raises `Stopped` if the job was marked as interrupted."""
        self._saved_at = time.monotonic()
        self.job.heartbeat_at = now()
        if not _update(self.job, "steps", "heartbeat_at"):
            raise Stopped("The job was marked as interrupted.", Job.State.INTERRUPTED)
