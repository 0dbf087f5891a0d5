"""Views that show, stop, resume and undo a job that works on many keys, such as an import.

Each job has a plan, which is a file that lists the changes. There are two kinds of job:

- A comparison job computes a large plan. When the job is done, the user sees the plan's preview.
- A write job applies a confirmed plan. Resume and Undo each lead to the preview of a new plan."""

from __future__ import annotations

from datetime import timedelta
from itertools import islice
from typing import Any

from django.contrib import messages
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpResponse
from django.shortcuts import redirect, render
from django_htmx.http import HttpResponseClientRefresh

from console.audit_log import note
from console.cluster_api import ClusterError, Compacted
from console.domain.byte_text import parse
from console.domain.job_data import PlanResult, Reason, WriteStep
from console.domain.roles import Role
from console.domain.transfer.differences import BadPlan
from console.jobs.transfer.outcome import kind_of, outcome_of, undos_of
from console.jobs.transfer.plan import APPLIED_SECONDS, Expired, PlanFacts, open_plan, path_of
from console.jobs.transfer.write_job import PLAN_LANES, has_written
from console.models import Job
from console.pages.keys.context import keys_context
from console.pages.maintenance.job_context import poll_status
from console.pages.transfer.views_preview import open_preview
from console.web.access import ConsoleRequest, allow
from console.web.key_urls import list_url
from console.web.visibility import visible_jobs
from kvserver.client.key_ranges import one_key


def _job(request: ConsoleRequest, pk: int) -> Job:
    job = visible_jobs(request.cluster, request.user).filter(lane__in=PLAN_LANES, pk=pk).first()
    if job is None or (job.kind == Job.Kind.COMPARE and job.account != request.user):
        raise Http404("This job was not found on this cluster.")
    return job


def _result(job: Job) -> PlanResult:
    return job.result


def _is_compacted(request: ConsoleRequest, job: Job) -> bool:
    """Whether a compaction has removed all old values that an undo of the job would restore.

    Return False if that is unknown."""
    try:
        with open_plan(_result(job)["plan"]) as plan:
            for row in islice(plan.sent(), 1):  # the job's last write
                reader = request.reader.reading(is_serializable=True)
                # Read at a revision from before that write, only to see if it raises `Compacted`.
                reader.count(one_key(row.difference.key), row.before)
    except (BadPlan, ClusterError, Expired) as error:
        return isinstance(error, Compacted)
    return False


def _context(request: ConsoleRequest, job: Job) -> dict[str, Any]:
    step: WriteStep = job.steps[0]
    result = _result(job)
    is_own = job.account_id == request.user.pk
    is_running = job.state == Job.State.RUNNING
    is_compare = job.kind == Job.Kind.COMPARE
    is_ended_write_job = not is_running and not is_compare
    has_plan = is_ended_write_job and path_of(result["plan"]).exists()
    # "Unconfirmed" means that the outcome of the job's last write is unknown.
    is_unconfirmed = is_ended_write_job and step.get("is_unconfirmed")
    outcome = None if is_compare else outcome_of(job)
    later = [outcome.resumed_by] if outcome and outcome.resumed_by else []
    later += undos_of(job)
    is_undoable = has_written(job)
    is_compacted = is_undoable and has_plan and _is_compacted(request, job)
    visible = visible_jobs(job.cluster, request.user)
    return {
        "job": job,
        "cluster": job.cluster,
        "step": step,
        "is_running": is_running,
        "is_compare": is_compare,
        "is_own": is_own,
        "has_preview": is_compare and job.state == Job.State.DONE,
        "is_unconfirmed": is_unconfirmed,
        "was_full": result.get("reason") == Reason.FULL,
        "was_denied": result.get("reason") == Reason.DENIED,
        "outcome": outcome,
        "later": [(other, kind_of(other), visible.contains(other)) for other in later],
        "left": 0 if is_compare or later else step["total"] - step["done"],
        "has_plan": has_plan,
        "may_undo": is_undoable and has_plan and not is_compacted,
        "kept_until": job.started_at + timedelta(seconds=APPLIED_SECONDS),
        "is_expired": is_undoable and not has_plan,
        "is_compacted": is_compacted,
        "source_url": list_url(job.cluster, parse(result.get("source") or "")),
        "back_url": list_url(job.cluster, parse(result["folder"])),
    }


@allow(Role.EDITOR)
def key_job(request: ConsoleRequest, job: int) -> HttpResponse:
    job_row = _job(request, job)
    context = _context(request, job_row)
    if context["has_preview"]:
        return redirect("preview", request.cluster.slug, _result(job_row)["plan"])
    title = f"{kind_of(job_row)} (job {job_row.pk})"
    return render(request, "transfer/job.html", keys_context(title) | context)


@allow(Role.EDITOR)
def key_job_live(request: ConsoleRequest, job: int) -> HttpResponse:
    """Render the progress, which the job's page polls."""
    job_row = _job(request, job)
    context = _context(request, job_row)
    if context["has_preview"] and request.htmx:
        return HttpResponseClientRefresh()
    return render(request, "transfer/_job.html", context, status=poll_status(job_row))


@allow(Role.EDITOR, "POST")
def stop_key_job(request: ConsoleRequest, job: int) -> HttpResponse:
    """Stop a job after its current batch. Read-only connections allow this too."""
    job_row = _job(request, job)
    if Job.objects.filter(pk=job_row.pk, state=Job.State.RUNNING).update(abort_asked=True):
        note(request, "stop job", f"job {job_row.pk}", cluster=request.cluster)
    else:
        messages.info(request, f"Job {job_row.pk} has already ended.")
    return redirect("key_job", request.cluster.slug, job_row.pk)


@allow(Role.EDITOR)
def undo_key_job(request: ConsoleRequest, job: int) -> HttpResponse:
    """Preview undoing a job's writes.

    Resuming a job creates a new job. The first job and all jobs that resumed it are undone
    together."""
    job_row = _job(request, job)
    result = _result(job_row)
    verb = "Redo" if kind_of(job_row) == "Undo" else "Undo"
    title = f"{verb}: {result['title'].removeprefix('Undo: ').removeprefix('Redo: ')}"
    parts = Job.objects.filter(lane=Job.Lane.KEYS, result__first=result["first"])
    jobs = list(parts.order_by("-pk"))
    arguments = {"applied": [_result(part)["plan"] for part in jobs]}
    facts = PlanFacts(Job.Kind.RESTORE, title, "undo", arguments, result["folder"])
    return _preview_undo_or_resume(request, [job_row, *jobs], facts)


@allow(Role.EDITOR)
def resume_key_job(request: ConsoleRequest, job: int) -> HttpResponse:
    """Preview the selected keys that a job has not written.

    Raises `PermissionDenied` if another account started the job."""
    job_row = _job(request, job)
    # Reject other accounts, because the plan has values that they may not be allowed to read.
    if job_row.account != request.user:
        raise PermissionDenied(f"Only {job_row.account_name}, who started this job, can resume it.")
    result = _result(job_row)
    facts = PlanFacts(job_row.kind, result["title"], "remainder", {"applied": result["plan"]})
    facts.folder = result["folder"]
    facts.resumes = result["first"]
    facts.is_split = result.get("reason") == Reason.TOO_LARGE
    return _preview_undo_or_resume(request, [job_row], facts)


def _preview_undo_or_resume(
    request: ConsoleRequest, jobs: list[Job], facts: PlanFacts
) -> HttpResponse:
    """Open the preview of an undo or a resume. If a job is still running or is only a comparison,
    show that job instead."""
    for job in jobs:
        if job.state == Job.State.RUNNING or job.lane != Job.Lane.KEYS:
            return redirect("key_job", request.cluster.slug, job.pk)
    return open_preview(request, facts)
