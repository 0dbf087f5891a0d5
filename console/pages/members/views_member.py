"""The page of one member: its state, addresses, actions and charts."""

from __future__ import annotations

from django.http import HttpResponse
from django.shortcuts import render

from console.cluster_api.member_metrics import member_metrics
from console.domain.roles import Role
from console.monitoring.sampler import sampler
from console.pages.charts.views import chart_context
from console.pages.members import forms
from console.pages.overview.context import defragmentation_url, member_row
from console.web.access import ConsoleRequest, allow
from console.web.layout import page_context
from kvserver.admin.health.facts import Member
from kvserver.admin.health.metrics import Metrics
from kvserver.admin.health.model import Health, MemberHealth


@allow(Role.VIEWER)
@forms.with_member
def member(request: ConsoleRequest, health: Health, row: MemberHealth) -> HttpResponse:
    reading = member_metrics.of(row.member)
    poll = sampler.poll(request.cluster)
    context = {
        **page_context("overview", row.member.label),
        **chart_context(request, row.member.hex_id),
        "member": row.member,
        "row": member_row(row, poll),
        "job_url": defragmentation_url(request.cluster, request.user, poll),
        "metrics_failure": reading.failure,
        "lacks_latency": _needs_flag_for_latency_metrics(row.member, reading.metrics),
        "may_act": request.role >= Role.OPERATOR and not request.cluster.is_read_only,
    }
    return render(request, "members/member.html", context)


def _needs_flag_for_latency_metrics(member: Member, metrics: Metrics) -> bool:
    """Whether the member must be started with `--metrics=extensive` to report request latencies.

    etcd 3.4 to 3.6 report the latency histogram only with that flag. Later versions need no flag,
    but omit the histogram until they have served a request."""
    if member.status is None or not metrics.samples or metrics.request_histogram:
        return False
    return member.status.version.startswith(("3.4.", "3.5.", "3.6."))
