"""The checklist that suggests the first steps with a new cluster."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from django.http import HttpResponse
from django.shortcuts import redirect, render
from django.urls import reverse

from console.cluster_api import ClusterError, auth
from console.domain import sample_data
from console.domain.paging import EVERYTHING
from console.domain.roles import Role
from console.models import ContinuousBackup, GettingStarted, NotificationTarget, SnapshotSchedule
from console.web.access import ConsoleRequest, allow
from console.web.layout import page_context
from kvserver.client.key_ranges import prefix_range


@dataclass(frozen=True, slots=True)
class ChecklistItem:
    """A suggested step. `state` is "done", "open", or "unknown" if reading the cluster failed."""

    name: str
    title: str
    text: str
    url: str
    state: str


@allow(Role.ADMIN, "GET", "POST")
def checklist(request: ConsoleRequest) -> HttpResponse:
    """Show the checklist, as a page or inside the overview. POST hides it from the overview."""
    if request.method == "POST":
        defaults = {"is_dismissed": True}
        GettingStarted.objects.update_or_create(cluster=request.cluster, defaults=defaults)
        return redirect("overview", request.cluster.slug)
    steps = _steps(request)
    context = {
        **page_context("overview", "Get started"),
        "steps": steps,
        "done": sum(1 for step in steps if step.state == "done"),
    }
    template = "overview/_checklist.html" if request.htmx else "overview/checklist.html"
    return render(request, template, context)


def _steps(request: ConsoleRequest) -> list[ChecklistItem]:
    cluster = request.cluster
    reader = request.reader

    def step(route: str, title: str, text: str, is_done: Callable[[], object]) -> ChecklistItem:
        try:
            state = "done" if is_done() else "open"
        except ClusterError:
            state = "unknown"
        url = reverse(route, args=[] if route == "recipients" else [cluster.slug])
        return ChecklistItem(route, title, text, url, state)

    def has_own_keys() -> bool:
        return reader.count(EVERYTHING) > reader.count(prefix_range(sample_data.PREFIX))

    steps = [
        step("new_key", "Add a key", "Store text, JSON, YAML or a file.", has_own_keys),
        step(
            "sample_data",
            "Load sample data",
            "Explore history, leases and locks.",
            lambda: GettingStarted.of(cluster).sample_leases,
        ),
        step(
            "snapshots",
            "Schedule backups",
            "Save verified snapshots automatically.",
            lambda: (
                ContinuousBackup.of(cluster).is_on
                or SnapshotSchedule.objects.filter(cluster=cluster, is_on=True).exists()
            ),
        ),
        step(
            "recipients",
            "Add an alert recipient",
            "Get alerts by email, chat or webhook.",
            NotificationTarget.objects.exists,
        ),
        step(
            "enable_auth",
            "Enable authentication",
            "Require clients to authenticate.",
            lambda: auth.is_enabled(reader),
        ),
    ]
    states = {step.name: step.state for step in steps}
    needs_no_samples = states["new_key"] == "done" and states["sample_data"] != "done"
    is_hidden = {
        "sample_data": cluster.is_production or needs_no_samples,
        "recipients": not request.user.is_admin,
    }
    return [step for step in steps if not is_hidden.get(step.name)]
