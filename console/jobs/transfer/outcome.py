"""Says what a job that writes many keys has really done, for its page, for Jobs and for History.

A job's state only says how its thread ended. A job that is "done" may have skipped all of its keys,
and later jobs may have resumed or undone it."""

from __future__ import annotations

from dataclasses import dataclass

from django.db.models import Q, QuerySet

from console.domain.job_data import WriteStep
from console.domain.transfer.differences import effect
from console.models import Job


@dataclass(frozen=True, slots=True)
class JobOutcome:
    """`state` is shown with the severity `level`, and `effect` counts the written keys. `later` is
    the job that has resumed or undone this one."""

    state: str
    level: str
    effect: str
    later: Job | None = None


def kind_of(job: Job) -> str:
    """Name the kind of a job. An undo is stored as a restore."""
    is_undo = "undoes" in job.result or job.result.get("title", "").startswith("Undo: ")
    return "Undo" if is_undo else job.get_kind_display()


def outcome_of(job: Job) -> JobOutcome:
    step: WriteStep = job.steps[0]
    written = effect(step.get("written", {}), is_past=True)
    if job.state == Job.State.RUNNING:
        return JobOutcome("running", "info", written)
    parts, undos = _related_jobs(job)
    if undos:
        is_undone = sum(undos.values()) >= _written_count(parts)
        state, level = ("undone", "") if is_undone else ("partly undone", "warn")
        return JobOutcome(state, level, written, next(iter(undos)))
    if parts[0] != job:
        return JobOutcome("resumed", "", written, parts[0])
    if job.state != Job.State.DONE:
        return JobOutcome(
            job.state, "danger" if job.state == Job.State.STOPPED else "warn", written
        )
    if step["done"] < step["total"]:
        return JobOutcome("partly done" if written else "nothing changed", "warn", written)
    return JobOutcome("done", "ok", written)


def _related_jobs(job: Job) -> tuple[list[Job], dict[Job, int]]:
    """Return the jobs of the change that `job` is a part of, and the undos of that change, both
    newest first. Each undo has the number of its writes that weren't undone in turn."""
    first = job.result["first"]
    jobs = Job.objects.filter(cluster=job.cluster_id, lane=Job.Lane.KEYS)
    related = list(jobs.filter(Q(result__first=first) | Q(result__undoes=first)))
    parts = [one for one in related if one.result["first"] == first]
    undos = {}
    for undo in (one for one in related if one not in parts):
        undo_parts, redos = _related_jobs(undo)
        if (count := _written_count(undo_parts) - sum(redos.values())) > 0:
            undos[undo] = count
    return parts, undos


def _written_count(jobs: list[Job]) -> int:
    return sum(job.steps[0]["done"] for job in jobs)


def move_at(jobs: QuerySet[Job], revision: int) -> Job | None:
    """Return the newest of `jobs` that was moving keys at `revision`. Another client may have
    written that revision, between two of the job's transactions."""
    for job in jobs.filter(lane=Job.Lane.KEYS, steps__0__written__has_key="move"):
        revisions = job.steps[0]["revisions"]
        if revisions[0] <= revision <= revisions[-1]:
            return job
    return None
