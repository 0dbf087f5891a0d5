"""Views that show the state of a cluster's backups, and list its snapshots."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import Any

from django.conf import settings
from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import etcdctl_for
from console.backups import snapshot_directory
from console.backups.continuous_backup import directory_of
from console.backups.saved_snapshots import KEPT, archive, state_of
from console.domain.backups import uploads
from console.domain.disk_space import room_in
from console.domain.roles import Role
from console.jobs.backups import snapshot_job
from console.models import Cluster, Job, Snapshot
from console.monitoring.continuous_backup import state_for_page
from console.monitoring.sampler import sampler
from console.monitoring.scheduled_snapshots import schedule_state
from console.pages.backups.forms import (
    BackupSettingsForm,
    DownloadForm,
    SnapshotFilterForm,
    interval_text,
    settings_values,
)
from console.web.access import ConsoleRequest, allow
from console.web.forms import Form
from console.web.layout import page_context

VERIFIED_SHOWN = 7
"""As many as a schedule keeps by default."""
FAILED_SHOWN = 3
PAGE_SNAPSHOTS = 50
LEVELS = {
    **dict.fromkeys(("on", "verified"), "ok"),
    **dict.fromkeys(("starting", "writing"), "info"),
    "unknown": "warn",
    **dict.fromkeys(("failing", "failed", "lagging", "overdue", "damaged", "missing"), "danger"),
}
"""The style in which the state of a backup or of a snapshot is shown."""


@allow(Role.OPERATOR, all_keys=True)
def snapshots(request: ConsoleRequest) -> HttpResponse:
    return render_page(request)


def render_page(request: ConsoleRequest, **invalid_forms: Form) -> HttpResponse:
    """Render the page. To show a form's errors, pass the form by name: `settings_form=form`."""
    cluster = request.cluster
    health = sampler.poll(cluster).health
    member = None if health.is_corrupt else snapshot_job.source(health)
    etcdctl = etcdctl_for(cluster)
    command = etcdctl.at(member.reached_at).line("snapshot save", "backup.db") if member else ""
    context = page_context("snapshots") | _live_context(cluster, is_refresh=False)
    stored = settings_values(context["scheduled"].schedule, context["continuous"].setting)
    context |= {
        "settings_form": BackupSettingsForm(request, initial=stored),
        "download_form": DownloadForm(request, initial={"member": member and member.hex_id}),
        "found": _other_files(cluster),
        "upload_bytes_max": settings.UPLOAD_BYTES_MAX,
        "upload_days": uploads.KEPT.days,
        "sources": [row.member for row in health.rows if row.member.reached_at],
        "chosen": member,
        "command": command,
    }
    status = 422 if invalid_forms else 200
    return render(request, "backups/snapshots.html", context | invalid_forms, status=status)


@allow(Role.OPERATOR, all_keys=True)
def live(request: ConsoleRequest) -> HttpResponse:
    """Render the parts of the page that the browser refreshes, without calling the cluster.

    The settings form isn't among them, because it must keep the digest of the values that it
    shows (see `SettingsForm`)."""
    context = _live_context(request.cluster, is_refresh=True)
    return render(request, "backups/_live.html", context | {"oob": True})


def _live_context(cluster: Cluster, *, is_refresh: bool) -> dict[str, Any]:
    continuous = state_for_page(cluster, is_refresh=is_refresh)
    scheduled = schedule_state(cluster)
    recent = _recent_snapshots(cluster)
    has_notice = continuous.status == "on" and continuous.problems
    return {
        "continuous": continuous,
        "continuous_level": "warn" if has_notice else LEVELS.get(continuous.status, ""),
        "may_remove_continuous": continuous.status == "off" and directory_of(cluster).exists(),
        "scheduled": scheduled,
        "schedule_level": LEVELS.get(scheduled.status, ""),
        "interval": interval_text(scheduled.schedule.every_minutes),
        "rows": _table_rows(recent),
        "other_snapshots": cluster.snapshots.count() - len(recent),
        "running": cluster.jobs.filter(kind=Job.Kind.SNAPSHOT, state=Job.State.RUNNING).first(),
        "directory": snapshot_directory.folder_of(cluster),
        "missing_directory": snapshot_directory.is_missing() and settings.SNAPSHOT_DIR,
        "free_bytes": room_in(archive().directory).free_bytes(),
    }


def _recent_snapshots(cluster: Cluster) -> list[Snapshot]:
    """Return the newest verified snapshots, and the last failed or unfinished attempts since the
    oldest of them, newest first. Separate limits keep a long outage from hiding the usable ones."""
    verified = list(cluster.snapshots.filter(state__in=KEPT)[:VERIFIED_SHOWN])
    attempts = cluster.snapshots.filter(
        state__in=(Snapshot.State.FAILED, Snapshot.State.WRITING),
        pk__gt=verified[-1].pk if verified else 0,
    )
    return sorted([*verified, *attempts[:FAILED_SHOWN]], key=lambda row: -row.pk)


@allow(Role.OPERATOR, all_keys=True)
def snapshot_list(request: ConsoleRequest) -> HttpResponse:
    """List all snapshots, including the failed and the removed ones, newest first."""
    form = SnapshotFilterForm(request, request.GET)
    rows = request.cluster.snapshots.all()
    state = form.cleaned_data["state"] if form.is_valid() else ""
    before = form.cleaned_data["before"] if form.is_valid() else 0
    if state:
        rows = rows.filter(state=state)
    if before:
        rows = rows.filter(pk__lt=before)
    found = list(rows[: PAGE_SNAPSHOTS + 1])
    context = page_context("snapshots", "All snapshots") | {
        "form": form,
        "state": state,
        "before": before,
        "rows": _table_rows(found[:PAGE_SNAPSHOTS]),
        "older": found[PAGE_SNAPSHOTS - 1].pk if len(found) > PAGE_SNAPSHOTS else 0,
    }
    return render(request, "backups/snapshot_list.html", context, status=form.status)


def _table_rows(rows: Iterable[Snapshot]) -> list[tuple[Snapshot, str, str]]:
    """Return each snapshot with its current state, and the style of that state."""
    return [(row, state := state_of(row), LEVELS.get(state, "")) for row in rows]


def _other_files(cluster: Cluster) -> list[tuple[str, int, datetime | None]]:
    """List the files in the cluster's snapshot directory that the console didn't save itself, such
    as uploads. Return (name, size, expiry time or None) for each."""
    directory = snapshot_directory.folder_of(cluster)
    if not directory.is_dir():
        return []
    saved = cluster.snapshots.filter(state__in=KEPT).values_list("file", flat=True)
    known = {file.rpartition("/")[2] for file in saved}
    names = sorted(
        path.name
        for path in directory.glob("*.db")
        if path.is_file() and path.name not in known and not path.name.startswith(".")
    )
    return [
        (
            name,
            (directory / name).stat().st_size,
            uploads.ends_at(name) if uploads.is_upload(name) else None,
        )
        for name in names
    ]
