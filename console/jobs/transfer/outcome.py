"""Says what a job that writes many keys has really done, for its page, for Jobs and for History.

A job's state only says how its thread ended. A job that is "done" may have skipped all of its keys,
and a later job may have resumed it. Only the preview of Undo says what is left to undo, because
that depends on the keys' present values."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass

from django.db.models import QuerySet

from console.domain.job_data import WriteStep
from console.domain.transfer.differences import effect
from console.jobs.transfer.write_job import has_written
from console.models import Job


@dataclass(frozen=True, slots=True)
class JobOutcome:
    """`state` is shown with the severity `level`, and `effect` counts the written keys."""

    state: str
    level: str
    effect: str
    resumed_by: Job | None = None


def kind_of(job: Job) -> str:
    """Name the kind of a job. An undo, and the undo of an undo, are stored as restores."""
    verb = job.result.get("title", "").partition(": ")[0]
    if verb in ("Undo", "Redo"):
        return verb
    return "Redo" if "undoes" in job.result else job.get_kind_display()


def outcome_of(job: Job) -> JobOutcome:
    step: WriteStep = job.steps[0]
    written = effect(step.get("written", {}), is_past=True)
    if job.state == Job.State.RUNNING:
        return JobOutcome("running", "info", written)
    if job.state == Job.State.INTERRUPTED or step.get("is_unconfirmed"):
        written = re.sub(r" (?=\d)", " at least ", written)
    if later := _key_jobs(job).filter(result__first=job.result["first"], pk__gt=job.pk).first():
        return JobOutcome("resumed", "", written, later)
    if job.state != Job.State.DONE:
        return JobOutcome(
            job.state, "danger" if job.state == Job.State.STOPPED else "warn", written
        )
    if step["done"] < step["total"]:
        return JobOutcome("partly done" if written else "nothing changed", "warn", written)
    return JobOutcome("done", "ok", written)


def undos_of(job: Job) -> list[Job]:
    """Return the undos of `job`, and the jobs that resumed them, unless they wrote nothing."""
    jobs = _key_jobs(job).order_by("pk")
    undos = jobs.filter(result__undoes=job.result["first"])
    parts = (part for undo in undos for part in jobs.filter(result__first=undo.result["first"]))
    return [part for part in parts if has_written(part) or part.state == Job.State.RUNNING]


def _key_jobs(job: Job) -> QuerySet[Job]:
    return Job.objects.filter(cluster=job.cluster_id, lane=Job.Lane.KEYS)


def move_at(moves: Iterable[Job], revision: int) -> Job | None:
    """Return the first of `moves` that was moving keys at `revision`. Another client may have
    written that revision, between two of the job's transactions."""
    for job in moves:
        revisions = job.steps[0]["revisions"]
        if revisions[0] <= revision <= revisions[-1]:
            return job
    return None
