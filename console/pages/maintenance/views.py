"""Maintenance: the databases of all members, and jobs. Actions are in other modules."""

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
from console.pages.maintenance.job_context import job_context
from console.pages.overview.context import MemberRow, health_now
from console.web.access import ConsoleRequest, allow
from console.web.layout import page_context
from kvserver.client.diagnosis import Alarm

JOBS_SHOWN = 8


@allow(Role.OPERATOR)
def maintenance(request: ConsoleRequest) -> HttpResponse:
    command = etcdctl_for(request.cluster).line("endpoint status", cluster=True, w="table")
    context = page_context("maintenance") | live_context(request) | {"command": command}
    return render(request, "maintenance/page.html", context)


@allow(Role.OPERATOR)
def live(request: ConsoleRequest) -> HttpResponse:
    """The live region alone, for the poll."""
    return render(request, "maintenance/_live.html", live_context(request))


def live_context(request: ConsoleRequest) -> dict[str, Any]:
    health, rows = health_now(request.cluster)
    jobs = list(Job.objects.filter(cluster=request.cluster)[:JOBS_SHOWN])
    return {
        "health": health,
        "rows": [_database(row, health.alarms) for row in rows],
        "alarms": [_alarm_context(alarm) for alarm in health.alarms],
        "jobs": [job_context(job) for job in jobs],
        "may_act": not request.cluster.is_read_only,
    }


def _database(shown: MemberRow, alarms: tuple[Alarm, ...]) -> dict[str, Any]:
    """For a member that doesn't answer, the last known sizes."""
    member = shown.row.member
    return {
        "row": shown.row,
        "member": member,
        "sizes": Sizes.of(shown.shown) if shown.shown else None,
        "is_stale": shown.is_stale,
        "seen_seconds": shown.seen_seconds,
        "alarms": [alarm.kind for alarm in alarms if alarm.member_id == member.id],
    }


def _alarm_context(alarm: Alarm) -> dict[str, Any]:
    """An alarm and its meaning. Only the two known types can be disarmed here."""
    return {
        "alarm": alarm,
        "meaning": MEANINGS.get(alarm.kind, ""),
        "remedy": REMEDIES.get(alarm.kind, ""),
        "is_known": alarm.kind in MEANINGS,
    }


@allow(Role.OPERATOR)
def job(request: ConsoleRequest, job: int) -> HttpResponse:
    found = job_of(request, job)
    if found.lane == Job.Lane.KEYS:
        return redirect("key_job", request.cluster.slug, found.pk)
    context = page_context("maintenance", found.get_kind_display()) | job_context(found)
    return render(request, "maintenance/job.html", context)


@allow(Role.OPERATOR)
def job_live(request: ConsoleRequest, job: int) -> HttpResponse:
    context = job_context(job_of(request, job))
    return render(request, context["region"], context)


@allow(Role.OPERATOR, "POST")
def abort_job(request: ConsoleRequest, job: int) -> HttpResponse:
    """The member at work is finished; what follows it is not begun. What only reads stops at
    once. Changes nothing on the cluster, so a read-only connection allows it."""
    found = job_of(request, job)
    asked = Job.objects.filter(pk=found.pk, state=Job.State.RUNNING).update(abort_asked=True)
    if asked:
        note(request, "abort job", f"job {found.pk}", cluster=request.cluster)
        is_scan = found.kind in READS_ONLY
        where = "in a moment" if is_scan else "after the member it is at"
        messages.info(request, f"The job stops {where}.")
    else:
        messages.info(request, f"Job {found.pk} had ended before: nothing to abort.")
    return redirect("job", request.cluster.slug, found.pk)


def job_of(request: ConsoleRequest, pk: int) -> Job:
    found = Job.objects.filter(cluster=request.cluster, pk=pk).first()
    if found is None:
        raise Http404("There is no such job on this cluster.")
    return found
