"""Views that show the progress of an import or rollback job, and stop it."""

from __future__ import annotations

from django.contrib import messages
from django.http import Http404, HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import note
from console.domain.roles import Role
from console.models import Job
from console.pages.keys.context import keys_context
from console.pages.transfer.job_context import job_context
from console.web.access import ConsoleRequest, allow


@allow(Role.EDITOR)
def key_job(request: ConsoleRequest, job: int) -> HttpResponse:
    found = job_of(request, job)
    context = keys_context(f"{found.get_kind_display()} {found.pk}")
    return render(request, "transfer/job.html", context | job_context(found))


@allow(Role.EDITOR)
def key_job_live(request: ConsoleRequest, job: int) -> HttpResponse:
    """Render the progress of an import or a rewind, for browsers that poll."""
    return render(request, "transfer/_job.html", job_context(job_of(request, job)))


@allow(Role.EDITOR, "POST")
def stop_key_job(request: ConsoleRequest, job: int) -> HttpResponse:
    """Stop an import or a rewind after its current batch. Keys already written stay. Read-only
    connections allow this too."""
    found = job_of(request, job)
    was_running = Job.objects.filter(pk=found.pk, state=Job.State.RUNNING).update(abort_asked=True)
    if was_running:
        note(request, "stop job", f"job {found.pk}", cluster=request.cluster)
        messages.info(request, "It stops in a moment. What is written stays written.")
    else:
        messages.info(request, f"Job {found.pk} had ended before: nothing to stop.")
    return redirect("key_job", request.cluster.slug, found.pk)


def job_of(request: ConsoleRequest, pk: int) -> Job:
    found = Job.objects.filter(cluster=request.cluster, lane=Job.Lane.KEYS, pk=pk).first()
    if found is None:
        raise Http404("There is no such import or rewind on this cluster.")
    return found
