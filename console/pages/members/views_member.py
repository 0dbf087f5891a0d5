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


@allow(Role.VIEWER)
@forms.with_member
def member(request: ConsoleRequest, health: Health, row: MemberHealth) -> HttpResponse:
    context = {
        **page_context("overview", row.member.label),
        **chart_context(request, row.member.hex_id),
        "member": row.member,
        "row": member_row(row, sampler.poll(request.cluster)),
        "metrics_failure": member_metrics.of(row.member).failure,
        "may_act": request.role >= Role.OPERATOR and not request.cluster.is_read_only,
    }
    return render(request, "members/member.html", context)
