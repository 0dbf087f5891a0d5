"""The page of one member: its state, addresses, actions and charts."""

from __future__ import annotations

from django.http import HttpResponse
from django.shortcuts import render

from console.cluster_api.member_metrics import member_metrics
from console.domain.roles import Role
from console.monitoring.sampler import sampler
from console.pages.charts.views import chart_context
from console.pages.members import forms
from console.pages.overview.context import member_row
from console.web.access import ConsoleRequest, allow
from console.web.layout import page_context
from kvserver.admin.health.diagnosis import Health, MemberHealth
from kvserver.admin.health.facts import Member
from kvserver.admin.health.metrics import Metrics


@allow(Role.VIEWER)
@forms.with_member
def member(request: ConsoleRequest, health: Health, row: MemberHealth) -> HttpResponse:
    reading = member_metrics.of(row.member)
    context = {
        **page_context("overview", row.member.label),
        **chart_context(request, row.member.hex_id),
        "member": row.member,
        "row": member_row(row, sampler.poll(request.cluster)),
        "metrics_failure": reading.failure,
        "lacks_latency": _lacks_latency(row.member, reading.metrics),
        "may_act": request.role >= Role.OPERATOR and not request.cluster.is_read_only,
    }
    return render(request, "members/member.html", context)


def _lacks_latency(member: Member, metrics: Metrics) -> bool:
    """Whether the member needs a flag to report how long requests take. From version 3.7 on, the
    histogram is missing only until the first request."""
    if member.status is None or not metrics.samples or metrics.request_histogram:
        return False
    return member.status.version.startswith(("3.4.", "3.5.", "3.6."))
