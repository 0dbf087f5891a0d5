"""Views that save, schedule and download snapshots, and set up the continuous backup."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from django.conf import settings
from django.contrib import messages
from django.http import Http404, HttpResponse
from django.http.response import HttpResponseBase
from django.shortcuts import redirect
from django.urls import reverse
from django.utils.timezone import now

from console.audit_log import Outcome, client_address, etcdctl_for, note, start_row
from console.backups import snapshot_directory
from console.backups.saved_snapshots import KEPT, state_of, verified_file
from console.cluster_api.snapshots import MayBeOutdated, SnapshotStream
from console.domain.backups.archive import ArchiveError, read_file
from console.domain.roles import Role
from console.jobs import worker
from console.jobs.backups import snapshot_job
from console.jobs.scheduler import start_snapshot
from console.models import BackupCheck, ContinuousBackup, Snapshot
from console.monitoring.sampler import sampler
from console.monitoring.scheduled_snapshots import ScheduleState, schedule_state
from console.pages.backups.forms import (
    CONTINUOUS_FIELDS,
    BackupSettingsForm,
    DownloadForm,
    interval_text,
    settings_values,
)
from console.pages.backups.views_page import render_page
from console.web.access import ConsoleRequest, allow
from console.web.errors import attempt, plain, sentence
from console.web.file_download import FileDownload
from console.web.layout import page_context
from kvserver.backup import TargetError
from kvserver.errors import BackupError


@allow(Role.OPERATOR, "POST", all_keys=True)
def new_snapshot_directory(request: ConsoleRequest) -> HttpResponse:
    """Let the backups of all connections begin again in an empty snapshot directory."""
    if snapshot_directory.is_missing():
        try:
            snapshot_directory.initialize(request.cluster)
        except TargetError as error:
            return plain(request, "The directory couldn't be created", sentence(error), 507)
        # This replaces the runners, which would keep waiting for the old directory.
        ContinuousBackup.objects.filter(is_on=True).update(changed_at=now())
        directory = str(settings.SNAPSHOT_DIR)
        note(request, "start new snapshot directory", directory, cluster=request.cluster)
        messages.success(request, f"New backups are now stored in {directory}.")
    return redirect("snapshots", request.cluster.slug)


@allow(Role.OPERATOR, "POST", all_keys=True)
def save_settings(request: ConsoleRequest) -> HttpResponse:
    """Save the settings of each backup that the form changes. The other backup isn't saved, because
    that would restart it and hide its delay."""
    state = schedule_state(request.cluster)
    stored = settings_values(state.schedule, ContinuousBackup.of(request.cluster))
    form = BackupSettingsForm.posted(request, initial=stored)
    if not form.is_valid():
        return render_page(request, settings_form=form)
    changes = form.changes()
    if continuous := [changes.pop(name) for name in CONTINUOUS_FIELDS if name in changes]:
        _save_continuous(request, form.cleaned_data, "; ".join(continuous))
    if changes:
        _save_schedule(request, state, form.cleaned_data, "; ".join(changes.values()))
    if not (continuous or changes):
        messages.info(request, "The settings are unchanged.")
    return redirect("snapshots", request.cluster.slug)


def _save_continuous(request: ConsoleRequest, fields: dict[str, Any], changes: str) -> None:
    """Save the settings of the continuous backup; jobs/backups/continuous.py applies them."""
    is_on = fields["is_continuous"]
    was_on = ContinuousBackup.of(request.cluster).is_on
    values = {"is_on": is_on, "keep_days": fields["days"], "error": ""}
    ContinuousBackup.objects.update_or_create(cluster=request.cluster, defaults=values)
    if is_on != was_on:  # Clusters shows the result of the last check, which is now out of date
        BackupCheck.objects.filter(cluster=request.cluster).update(continuous_status="")
    if is_on == was_on:
        action = "change backup retention"
        text = f"Days to keep is now {fields['days']}."
    else:
        action = "start continuous backup" if is_on else "stop continuous backup"
        text = f"Continuous backup is {'on' if is_on else 'off'}."
    note(request, action, request.cluster.name, detail=changes, cluster=request.cluster)
    messages.success(request, text)


def _save_schedule(
    request: ConsoleRequest, state: ScheduleState, fields: dict[str, Any], changes: str
) -> None:
    """Save the schedule. The next snapshot is due one interval after the last usable one."""
    schedule = state.schedule
    was_on = schedule.is_on
    for name in ("is_on", "every_minutes", "keep_count", "keep_days"):
        setattr(schedule, name, fields[name])
    due = state.last.taken_at + timedelta(minutes=schedule.every_minutes) if state.last else now()
    schedule.next_at = max(due, now()) if schedule.is_on else None
    schedule.account = request.user
    schedule.account_name = request.user.username
    schedule.save()
    detail = f"every {interval_text(schedule.every_minutes)}, keep {schedule.keep_count}"
    if schedule.keep_days:
        detail += f", {schedule.keep_days} days"
    action = "schedule snapshots"
    text = f"Snapshots scheduled: {detail}."
    if not schedule.is_on:
        action = "stop scheduled snapshots" if was_on else "change snapshot schedule"
        text = "Scheduled snapshots are off." if was_on else "The schedule is saved, and stays off."
    note(request, action, request.cluster.name, detail=changes, cluster=request.cluster)
    messages.success(request, text)


@allow(Role.OPERATOR, "POST", all_keys=True)
def save_snapshot(request: ConsoleRequest) -> HttpResponse:
    """Start a job that saves a snapshot to the snapshot directory."""
    address = client_address(request)
    try:
        job = start_snapshot(request.cluster, request.user, address=address)
    except worker.Busy:
        text = "Wait for it to finish. You can follow its progress under Maintenance."
        return plain(request, "A snapshot is already in progress", text, 409)
    return redirect("job", request.cluster.slug, job.pk)


@allow(Role.OPERATOR, "POST", all_keys=True)
def download_snapshot(request: ConsoleRequest) -> HttpResponseBase:
    """Stream a member's snapshot to the browser without storing it."""
    form = DownloadForm.posted(request)
    fields = form.cleaned_or_raise()
    member = snapshot_job.source(sampler.fresh(request.cluster).health, fields["member"])
    if member is None:
        return plain(
            request, "Member not available", "The member isn't responding or doesn't exist.", 409
        )
    with attempt("Downloading a snapshot", **page_context("snapshots")):
        try:
            stream = SnapshotStream(
                request.reader, member, allows_outdated=fields["allows_outdated"]
            )
        except MayBeOutdated as error:
            form.add_error("allows_outdated", f"{error.message}.")
            return render_page(request, download_form=form)
    name = f"{request.cluster.slug}-{now():%Y%m%dT%H%M%SZ}-rev{stream.revision}.db"
    command = etcdctl_for(request.cluster).at(member.reached_at).line("snapshot save", name)
    row = start_row(request, "download snapshot", f"{name} from {member.label}", command=command)

    def on_finish(failure: str) -> None:
        stream.cancel()
        row.outcome = Outcome.FAILED if failure else Outcome.DONE
        size = f"{stream.sent_bytes} of {stream.total_bytes} bytes"
        row.detail = f"{failure}: {size}" if failure else f"{size}, sha256 {stream.sha256}"
        row.save()

    return FileDownload(iter(stream), stream.total_bytes, name, on_finish)


@allow(Role.OPERATOR, "POST", all_keys=True)
def download_saved(request: ConsoleRequest, snapshot: int) -> HttpResponseBase:
    """Send a saved snapshot to the browser. Raises `Http404` if it no longer exists."""
    saved = Snapshot.objects.filter(cluster=request.cluster, pk=snapshot).first()
    if saved is None or state_of(saved) not in KEPT:
        raise Http404("The snapshot or its file was not found.")
    try:
        path = verified_file(request.cluster, saved.name)
    except (ArchiveError, BackupError, OSError) as error:
        back = reverse("snapshots", args=[request.cluster.slug])
        return plain(request, "This snapshot can't be downloaded", sentence(error), 409, back=back)
    row = start_row(request, "download saved snapshot", saved.name)

    def on_finish(failure: str) -> None:
        row.outcome = Outcome.FAILED if failure else Outcome.DONE
        row.detail = failure
        row.save()

    chunks: Iterator[bytes] = read_file(path)
    return FileDownload(chunks, path.stat().st_size, saved.name, on_finish)
