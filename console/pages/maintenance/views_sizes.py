"""The page "Storage by prefix", which shows which keys fill the database and what to do about it.

The numbers come from the latest size scan, a job that measures the keys and their history. The keys
are grouped by prefix; the depth is the number of path segments in each prefix."""

from __future__ import annotations

from typing import Any

from django import forms
from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import etcdctl_for, note
from console.domain.job_data import SizesResult
from console.domain.maintenance.plan import Sizes
from console.domain.maintenance.prefixes import DEPTH_MAX, GROUPS_MAX, largest
from console.domain.maintenance.sizes import (
    FileSizes,
    Forecast,
    PrefixUsage,
    bar,
    findings,
    forecast,
    total,
)
from console.domain.roles import Role
from console.jobs import runner, worker
from console.jobs.maintenance.size_scan import stages, usage_by_prefix
from console.models import Job
from console.monitoring.past_samples import sizes_in_use
from console.monitoring.sampler import sampler
from console.web.access import ConsoleRequest, allow
from console.web.errors import plain
from console.web.forms import Form, NumberField
from console.web.key_urls import list_url, page_url
from console.web.layout import page_context
from console.web.visibility import visible_jobs

DEFAULT_DEPTH = 2
GROUPS_SHOWN = 40
SORTS = {
    "all": ("Everything", lambda usage: usage.all_bytes),
    "live": ("Live", lambda usage: usage.live_bytes),
    "history": ("History", lambda usage: usage.old_bytes),
    "writes": ("Writes", lambda usage: usage.writes),
    "keys": ("Keys", lambda usage: usage.live_keys),
}


class ReportForm(Form):
    """The links above the report. An invalid value is replaced by the default."""

    depth = NumberField()
    sort = forms.CharField()


@allow(Role.OPERATOR, "GET", "POST")
def sizes(request: ConsoleRequest) -> HttpResponse:
    """Show the latest measurement of database usage by key prefix.

    POST starts a new measurement. It only reads, so read-only connections allow it."""
    if request.method == "POST":
        return _start_scan(request)
    scans = visible_jobs(request.cluster, request.user).filter(kind=Job.Kind.SIZES)
    running = scans.filter(state=Job.State.RUNNING).first()
    last_scan = scans.filter(sizes__isnull=False).exclude(state=Job.State.RUNNING).first()
    context = page_context("maintenance", "Storage by prefix") | {
        "running": running,
        "scan": last_scan,
        "command": etcdctl_for(request.cluster).line("endpoint status", cluster=True),
    }
    if last_scan:
        context |= _report_context(request, last_scan)
    return render(request, "maintenance/sizes.html", context)


def _start_scan(request: ConsoleRequest) -> HttpResponse:
    steps = stages(has_history=not request.reader.replay_delays_writes())
    try:
        job = worker.create(request, Job.Kind.SIZES, steps)
    except worker.Busy:
        text = "Wait for it to finish. You can follow its progress under Maintenance."
        return plain(request, "A scan is already running", text, 409)
    note(request, "scan sizes", f"job {job.pk}", cluster=request.cluster)
    runner.launch(job)
    return redirect("job", request.cluster.slug, job.pk)


def _report_context(request: ConsoleRequest, scan: Job) -> dict[str, Any]:
    result: SizesResult = scan.result
    steps = worker.steps_of(scan)
    form = ReportForm(request, request.GET)
    form.full_clean()
    depth = min(form.cleaned_data.get("depth", DEFAULT_DEPTH), result.get("depth", DEPTH_MAX))
    sort = form.cleaned_data.get("sort", "all")
    has_history = any(step["id"] == "history" for step in steps)
    has_unread_keys = any(step["id"] == "live" and step["done"] < step["total"] for step in steps)
    sorts = SORTS if has_history else {name: SORTS[name] for name in ("all", "keys")}
    sort = sort if sort in sorts else "all"
    groups = usage_by_prefix(scan, depth)
    _, sort_key = SORTS[sort]
    sorted_groups = largest(groups, sort_key)
    overall = total(groups.values())
    group_bytes_max = max((usage.all_bytes for usage in groups.values()), default=0)
    files = [
        FileSizes(member["label"], Sizes(member["size"], member["in_use"]), member["quota"])
        for member in result.get("members", ())
    ]
    read_to = result.get("read_to", 0)
    newest = result.get("newest", 0)
    compacted = result.get("compacted", 0)
    groups_by_size = largest(groups, lambda usage: usage.all_bytes)
    lacks_only_history = scan.state == Job.State.DONE and not (has_history or has_unread_keys)
    found = findings(
        files, groups_by_size, max(0, newest - compacted), lacks_only_history=lacks_only_history
    )
    return {
        "groups": [
            (prefix, usage, bar(_bar_segments(usage), group_bytes_max))
            for prefix, usage in sorted_groups[:GROUPS_SHOWN]
        ],
        "left_out": max(0, len(sorted_groups) - GROUPS_SHOWN),
        "overall": overall,
        "has_history": has_history,
        "findings": [
            (finding, _action_link(request, finding.action, finding.prefix)) for finding in found
        ],
        "depth": depth,
        "depths": [
            (choice, _page_url(request, choice, sort))
            for choice in range(result.get("depth", 1) + 1)
        ],
        "is_shallow": result.get("depth", DEPTH_MAX) < DEPTH_MAX,
        "groups_max": GROUPS_MAX,
        "sort": sort,
        "sorts": [
            (name, label, _page_url(request, depth, name)) for name, (label, _) in sorts.items()
        ],
        "is_part": scan.state != Job.State.DONE or has_unread_keys or read_to < newest,
        "window": max(0, read_to - compacted),
        "leases": result.get("leases"),
        "forecast": _forecast(request, files),
    }


def _forecast(request: ConsoleRequest, files: list[FileSizes]) -> Forecast | None:
    """Forecast when the database reaches the smallest quota of all members.

    Uses the console's health samples or, if they cover too little time, earlier size
    measurements."""
    scans = Job.objects.filter(cluster=request.cluster, kind=Job.Kind.SIZES).order_by("id")
    scanned_sizes = []
    for scan in scans:
        result: SizesResult = scan.result
        if members := result.get("members"):
            scanned_sizes.append((scan.started_at, max(member["in_use"] for member in members)))
    quotas = [file.quota_bytes for file in files if file.quota_bytes > 0]
    poll = sampler.latest(request.cluster)
    quota = 0 if poll and poll.health.is_growth_bounded else min(quotas, default=0)
    return forecast(sizes_in_use(request.cluster), quota) or forecast(scanned_sizes, quota)


def _page_url(request: ConsoleRequest, depth: int, sort: str) -> str:
    return page_url(request.cluster, "sizes", depth=depth, sort=sort)


def _bar_segments(usage: PrefixUsage) -> list[tuple[str, int]]:
    return [("live", usage.live_bytes), ("history", usage.old_bytes)]


def _action_link(request: ConsoleRequest, action: str, prefix: bytes) -> tuple[str, str]:
    """Return the link text and URL for a suggested action, or empty strings if there is none."""
    if action == "free_space":
        return "Free up space…", page_url(request.cluster, "maintenance")
    if action == "keys":
        return "View keys", list_url(request.cluster, prefix)
    return "", ""
