"""The overview page: a health summary, key figures, the members and the alerts."""

from __future__ import annotations

from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import etcdctl_for
from console.domain import sample_data
from console.domain.roles import Role
from console.models import GettingStarted
from console.monitoring.sampler import sampler
from console.pages.overview.context import account_context, live_context
from console.web.access import ConsoleRequest, allow
from console.web.key_urls import list_url
from console.web.layout import page_context

PLACEHOLDER_CARD_TITLES = ("Leader", "Failures tolerated", "Largest database", "Alarms", "Revision")
WAIT_SECONDS = 0.8
"""How long the page waits for the members' status before it renders a placeholder instead."""


@allow(Role.VIEWER)
def overview(request: ConsoleRequest) -> HttpResponse:
    cluster = request.cluster
    poll = sampler.within(cluster, WAIT_SECONDS)
    if poll:
        context = live_context(cluster, request.user, poll)
    else:
        context = account_context(cluster, request.user)
        context |= {"is_pending": True, "skeleton_cards": PLACEHOLDER_CARD_TITLES}
    command = etcdctl_for(cluster).line("endpoint status", cluster=True, w="table")
    getting_started = GettingStarted.of(cluster)
    context |= {
        **page_context("overview"),
        "command": command,
        "shows_checklist": getting_started.shows_checklist(request.role),
        "sample_url": list_url(cluster, sample_data.PREFIX)
        if getting_started.sample_leases
        else "",
    }
    return render(request, "overview/page.html", context)


@allow(Role.VIEWER)
def live(request: ConsoleRequest) -> HttpResponse:
    """Render the overview's changing parts, for browsers that poll instead of using a WebSocket."""
    context = live_context(request.cluster, request.user, sampler.poll(request.cluster))
    return render(request, "overview/_live.html", context)
