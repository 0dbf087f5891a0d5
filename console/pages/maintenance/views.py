"""Views that show the members' database sizes and alarms, and the progress of maintenance jobs."""

from __future__ import annotations

from typing import Any

from django.contrib import messages
from django.http import Http404, HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import etcdctl_for, note
from console.domain.maintenance.plan import Sizes
from console.domain.maintenance.preflight import MEANINGS, REMEDIES
from console.domain.roles import Role
from console.jobs.worker import READS_ONLY
from console.models import Job
from console.pages.maintenance.job_context import job_context, poll_status
from console.pages.overview.context import MemberRow, health_now
from console.web.access import ConsoleRequest, allow
from console.web.layout import page_context
from console.web.visibility import visible_jobs
from kvserver.admin.diagnosis import Alarm

JOBS_SHOWN = 8


@allow(Role.OPERATOR)
def maintenance(request: ConsoleRequest) -> HttpResponse:
    command = etcdctl_for(request.cluster).line("endpoint status", cluster=True, w="table")
    context = page_context("maintenance") | live_context(request) | {"command": command}
    return render(request, "maintenance/page.html", context)


@allow(Role.OPERATOR)
def live(request: ConsoleRequest) -> HttpResponse:
    """Render the part of the maintenance page that the browser refreshes by polling."""
    return render(request, "maintenance/_live.html", live_context(request))


def live_context(request: ConsoleRequest) -> dict[str, Any]:
    health, rows = health_now(request.cluster)
    jobs = list(visible_jobs(request.cluster, request.user)[:JOBS_SHOWN])
    return {
        "health": health,
        "rows": [_database(row, health.alarms) for row in rows],
        "alarms": [_alarm_context(alarm) for alarm in health.alarms],
        "jobs": [job_context(job) for job in jobs],
        "may_act": not request.cluster.is_read_only,
    }


def _database(member_row: MemberRow, alarms: tuple[Alarm, ...]) -> dict[str, Any]:
    """Return a member's database sizes and alarms. If it doesn't respond, use its last known
    sizes."""
    member = member_row.row.member
    return {
        "row": member_row.row,
        "member": member,
        "sizes": Sizes.of(member_row.shown) if member_row.shown else None,
        "is_stale": member_row.is_stale,
        "seen_seconds": member_row.seen_seconds,
        "alarms": [alarm.kind for alarm in alarms if alarm.member_id == member.id],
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
    found = job_of(request, job)
    if found.lane in (Job.Lane.KEYS, Job.Lane.COMPARE):
        return redirect("key_job", request.cluster.slug, found.pk)
    context = page_context("maintenance", found.get_kind_display()) | job_context(found)
    return render(request, "maintenance/job.html", context)


@allow(Role.OPERATOR)
def job_live(request: ConsoleRequest, job: int) -> HttpResponse:
    context = job_context(job_of(request, job))
    return render(request, context["region"], context, status=poll_status(context["job"]))


@allow(Role.OPERATOR, "POST")
def abort_job(request: ConsoleRequest, job: int) -> HttpResponse:
    """Ask a maintenance job to stop. A defragmentation first finishes its current member.

    Aborting is also allowed on read-only connections."""
    found = job_of(request, job)
    was_running = Job.objects.filter(pk=found.pk, state=Job.State.RUNNING).update(abort_asked=True)
    if was_running:
        note(request, "abort job", f"job {found.pk}", cluster=request.cluster)
        is_scan = found.kind in READS_ONLY
        when = "in a moment" if is_scan else "after the current member"
        messages.info(request, f"The job stops {when}.")
    else:
        messages.info(request, f"Job {found.pk} has already ended.")
    return redirect("job", request.cluster.slug, found.pk)


def job_of(request: ConsoleRequest, pk: int) -> Job:
    found = visible_jobs(request.cluster, request.user).filter(pk=pk).first()
    if found is None:
        raise Http404("This job was not found on this cluster.")
    return found
