"""The view that deletes an upload, a saved snapshot, or a continuous backup that is turned off."""

from __future__ import annotations

import os
from pathlib import Path

from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render
from django.urls import reverse

from console.audit_log import note
from console.backups import continuous_backup, saved_snapshots, snapshot_directory
from console.domain.backups import uploads
from console.domain.backups.archive import ArchiveError
from console.domain.roles import Role
from console.models import ContinuousBackup, Snapshot
from console.pages.backups.forms import file_name_of
from console.web.access import ConsoleRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import AlreadyDone, plain, sentence
from console.web.layout import page_context

NOT_REMOVED = "This backup can't be removed"


@allow(Role.OPERATOR, "GET", "POST", all_keys=True)
def remove_backup(request: ConsoleRequest) -> HttpResponse:
    """Delete the snapshot `file` after a confirmation. The name of the continuous backup's folder
    stands for that backup."""
    cluster, name = request.cluster, file_name_of(request)
    back = reverse("snapshots", args=[cluster.slug])
    row = saved_snapshots.row_of(cluster, name)
    is_upload = uploads.is_upload(name)
    is_continuous = name == continuous_backup.directory_of(cluster).name
    if is_continuous and ContinuousBackup.of(cluster).is_on:
        return plain(request, NOT_REMOVED, "Turn the continuous backup off first.", 409, back=back)
    if snapshot_directory.is_missing():
        return plain(request, NOT_REMOVED, "The snapshot directory is missing.", 409, back=back)
    file = row.file if row else f"{cluster.snapshot_directory}/{name}"
    path = saved_snapshots.archive().directory / file
    if not (row or ((is_upload or is_continuous) and os.path.exists(path))):
        raise AlreadyDone("No such backup is saved or uploaded. It may already be removed.", back)
    kind = "continuous backup" if is_continuous else "upload" if is_upload else "snapshot"
    label = f"the snapshot {saved_snapshots.label_of(cluster, name)}"
    if is_continuous:
        label = f"the continuous backup of {cluster.name}"
    if request.method == "POST" and (is_upload or is_confirmed(request)):
        try:
            saved_snapshots.archive().remove(file)
        except ArchiveError as error:
            return plain(request, NOT_REMOVED, sentence(error), 500, back=back)
        if row:
            removed = {"state": Snapshot.State.REMOVED, "detail": f"by {request.user.username}"}
            Snapshot.objects.filter(pk=row.pk).update(**removed)
        note(request, f"remove {kind}", cluster.name if is_continuous else name, cluster=cluster)
        messages.success(request, f"Removed {label}.")
        return redirect(back)
    verified = cluster.snapshots.filter(state=Snapshot.State.VERIFIED)
    usable = [each for each in verified if saved_snapshots.archive().has(each.file)]
    context = page_context("snapshots", "Remove backup") | {
        "file": name,
        "label": label,
        "is_last": row and usable == [row],
        "size_bytes": _size_bytes(path),
        "ends_at": uploads.ends_at(name) if is_upload else None,
        "confirm_error": WRONG_NAME if request.method == "POST" else "",
    }
    status = 422 if request.method == "POST" else 200
    return render(request, "backups/remove.html", context, status=status)


def _size_bytes(path: Path) -> int:
    return sum(each.stat().st_size for each in (path, *path.rglob("*")) if each.is_file())
