"""Views that show the progress of an import or rollback job, and stop it."""

from __future__ import annotations

from django.contrib import messages
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import Http404, HttpResponse
from django.shortcuts import redirect, render
from django.urls import reverse

from console.audit_log import note
from console.domain.roles import Role
from console.jobs import runner, worker
from console.models import Job, JobBatch
from console.pages.keys.context import keys_context
from console.pages.maintenance.job_context import poll_status
from console.pages.transfer.job_context import job_context
from console.pages.transfer.jobs import busy
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.errors import plain
from console.web.visibility import visible_jobs


@allow(Role.EDITOR)
def key_job(request: ConsoleRequest, job: int) -> HttpResponse:
    found = job_of(request, job)
    context = keys_context(f"{found.get_kind_display()} {found.pk}")
    return render(request, "transfer/job.html", context | job_context(found))


@allow(Role.EDITOR)
def key_job_live(request: ConsoleRequest, job: int) -> HttpResponse:
    """Render the progress of an import or a rewind, for browsers that poll."""
    found = job_of(request, job)
    return render(request, "transfer/_job.html", job_context(found), status=poll_status(found))


@allow(Role.EDITOR, "POST")
def stop_key_job(request: ConsoleRequest, job: int) -> HttpResponse:
    """Stop an import or a rewind after its current batch. Keys already written stay. Read-only
    connections allow this too."""
    found = job_of(request, job)
    was_running = Job.objects.filter(pk=found.pk, state=Job.State.RUNNING).update(abort_asked=True)
    if was_running:
        note(request, "stop job", f"job {found.pk}", cluster=request.cluster)
        messages.info(request, "The job is stopping. Keys that were already written are kept.")
    else:
        messages.info(request, f"Job {found.pk} has already ended.")
    return redirect("key_job", request.cluster.slug, found.pk)


@allow(Role.EDITOR, "POST", writes=True)
def resume_key_job(request: WriteRequest, job: int) -> HttpResponse:
    """Continue an interrupted job as a new one, with the same plan and the same guards."""
    found = job_of(request, job)
    if found.account != request.user:
        raise PermissionDenied(f"Only {found.account_name}, who reviewed the plan, can resume it.")
    if request.cluster.changed_at > found.started_at:
        text = "The connection has changed and may lead to another cluster. Start a new preview."
        back = reverse("key_job", args=[request.cluster.slug, found.pk])
        return plain(request, "This job can't be resumed", text, 409, back=back)
    try:
        resumed = _successor(request, found.pk)
    except worker.Busy:
        return busy(request)
    if resumed is None:
        messages.info(request, "This job was not interrupted, or has already been resumed.")
        return redirect("key_job", request.cluster.slug, found.pk)
    note(request, "resume job", f"job {found.pk} as job {resumed.pk}", cluster=request.cluster)
    runner.launch_and_wait(resumed)
    return redirect("key_job", request.cluster.slug, resumed.pk)


@transaction.atomic
def _successor(request: ConsoleRequest, pk: int) -> Job | None:
    old = Job.objects.select_for_update().get(pk=pk)
    if old.state != Job.State.INTERRUPTED or "resumed_as" in old.result:
        return None
    batches = list(old.batches.filter(state__in=["done", "conflict"]))
    fresh = {"state": "waiting", "detail": "", "done": sum(batch.changes for batch in batches)}
    steps = [step | fresh for step in old.steps]
    new = worker.create(request, old.kind, steps, result=old.result | {"resumes": old.pk})
    for batch in batches:
        batch.pk, batch.job = None, new
    JobBatch.objects.bulk_create(batches)
    old.result["resumed_as"] = new.pk
    old.save(update_fields=["result"])
    return new


def job_of(request: ConsoleRequest, pk: int) -> Job:
    found = visible_jobs(request.cluster, request.user).filter(lane=Job.Lane.KEYS, pk=pk).first()
    if found is None:
        raise Http404("This import or rewind was not found on this cluster.")
    return found
