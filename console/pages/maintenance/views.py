"""Views that show the databases' space usage, a plan to free up space, and the progress of jobs."""

from __future__ import annotations

from typing import Any

from django.contrib import messages
from django.http import Http404, HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import etcdctl_for, note
from console.domain.maintenance.preflight import MEANINGS, REMEDIES
from console.domain.roles import Role
from console.jobs.transfer.write_job import PLAN_LANES
from console.jobs.worker import READS_ONLY
from console.models import Job
from console.monitoring.past_samples import revisions_before
from console.monitoring.scheduled_snapshots import SCHEDULE
from console.pages.maintenance.job_context import job_context, poll_status
from console.pages.maintenance.space_plan import SpaceForm, Usage
from console.pages.maintenance.views_job_list import job_entry
from console.web.access import ConsoleRequest, allow
from console.web.key_urls import page_url
from console.web.layout import page_context
from console.web.visibility import visible_jobs
from kvserver.admin.health.model import Alarm

JOBS_SHOWN = 8


@allow(Role.OPERATOR)
def maintenance(request: ConsoleRequest) -> HttpResponse:
    """Show the space usage and a plan to free up space. The default plan deletes no history."""
    usage = Usage.read(request)
    chosen = request.GET if "revision" in request.GET else {"defragment": "on"}
    form = SpaceForm(request, chosen, usage=usage)
    return maintenance_page(request, usage, form)


def maintenance_page(request: ConsoleRequest, usage: Usage, form: SpaceForm) -> HttpResponse:
    plan = form.plan()
    context = page_context("maintenance") | live_context(request, usage)
    context |= {
        "form": form,
        "plan": plan,
        "suggestions": _suggestions(request, usage),
        "confirm_url": page_url(request.cluster, "free_space", **dict(form.confirmed_values())),
        "command": etcdctl_for(request.cluster).line("endpoint status", cluster=True, w="table"),
    }
    return render(request, "maintenance/page.html", context, status=form.status)


def _suggestions(request: ConsoleRequest, usage: Usage) -> list[tuple[str, int]]:
    """Return compaction choices as (description of the kept history, revision), oldest first."""
    retained = usage.retained
    return [
        (text, revision)
        for text, revision in revisions_before(request.cluster)
        if retained and retained.first < revision < retained.newest
    ]


@allow(Role.OPERATOR)
def live(request: ConsoleRequest) -> HttpResponse:
    """Render the parts of the maintenance page that the browser refreshes by polling."""
    usage = Usage.read(request)
    return render(request, "maintenance/_live.html", live_context(request, usage) | {"oob": True})


def live_context(request: ConsoleRequest, usage: Usage) -> dict[str, Any]:
    health = usage.health
    jobs = visible_jobs(request.cluster, request.user).exclude(kind=Job.Kind.COMPARE)
    # Backups lists the scheduled snapshots. Here, they would push out all other jobs.
    shown = list(jobs.exclude(account=None, account_name=SCHEDULE)[:JOBS_SHOWN])
    return {
        "health": health,
        "usage": usage,
        "databases": [(row, usage.space_of(row.member)) for row in health.rows],
        "alarms": [_alarm_context(alarm) for alarm in health.alarms],
        "jobs": [job_entry(job) for job in shown],
        "other_jobs": jobs.count() - len(shown),
        "may_act": not request.cluster.is_read_only,
    }


def _alarm_context(alarm: Alarm) -> dict[str, Any]:
    """Return the template context for an alarm. Only NOSPACE and CORRUPT can be disarmed."""
    return {
        "alarm": alarm,
        "meaning": MEANINGS.get(alarm.kind, ""),
        "remedy": REMEDIES.get(alarm.kind, ""),
        "is_known": alarm.kind in MEANINGS,
    }


@allow(Role.OPERATOR)
def job(request: ConsoleRequest, job: int) -> HttpResponse:
    job_row = job_of(request, job)
    if job_row.lane in PLAN_LANES:
        return redirect("key_job", request.cluster.slug, job_row.pk)
    section = "snapshots" if job_row.kind in (Job.Kind.SNAPSHOT, Job.Kind.OPEN) else "maintenance"
    context = page_context(section, job_row.get_kind_display()) | job_context(job_row)
    return render(request, "maintenance/job.html", context)


@allow(Role.OPERATOR)
def job_live(request: ConsoleRequest, job: int) -> HttpResponse:
    context = job_context(job_of(request, job))
    return render(request, context["region"], context, status=poll_status(context["job"]))


@allow(Role.OPERATOR, "POST")
def abort_job(request: ConsoleRequest, job: int) -> HttpResponse:
    """Ask a maintenance job to stop. A defragmentation first finishes its current member.

    Aborting is also allowed on read-only connections."""
    job_row = job_of(request, job)
    was_running = Job.objects.filter(pk=job_row.pk, state=Job.State.RUNNING).update(
        abort_asked=True
    )
    if was_running:
        note(request, "abort job", f"job {job_row.pk}", cluster=request.cluster)
        is_scan = job_row.kind in READS_ONLY
        when = "in a moment" if is_scan else "after the current step"
        messages.info(request, f"The job stops {when}.")
    else:
        messages.info(request, f"Job {job_row.pk} is no longer running.")
    return redirect("job", request.cluster.slug, job_row.pk)


def job_of(request: ConsoleRequest, pk: int) -> Job:
    """Return the job with the ID `pk`.

    Raises `Http404` if this cluster has no such job, or if the account may not see it."""
    job_row = visible_jobs(request.cluster, request.user).filter(pk=pk).first()
    if job_row is None:
        raise Http404("This job was not found on this cluster.")
    return job_row
