"""Views that upload a snapshot from the user's machine."""

from __future__ import annotations

from django.conf import settings
from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect
from django.utils.timezone import now

from console.audit_log import note
from console.backups import snapshot_directory
from console.backups.saved_snapshots import archive
from console.domain.backups import uploads
from console.domain.backups.archive import ArchiveError
from console.domain.disk_space import room_in
from console.domain.roles import Role
from console.jobs import runner, worker
from console.jobs.backups import open_backup
from console.models import Job
from console.web.access import ConsoleRequest, allow
from console.web.errors import plain, sentence
from console.web.key_urls import page_url
from console.web.uploads import UploadForm, receive_piece
from kvserver.backup import TargetError, open_target
from kvserver.storage.temporary import NoRoom

NO_FILE = "No backup was uploaded"
NOT_STORED = "The backup couldn't be saved"


@allow(Role.OPERATOR, "POST", all_keys=True)
def upload_snapshot_piece(request: ConsoleRequest) -> HttpResponse:
    return receive_piece(request, settings.UPLOAD_BYTES_MAX)


@allow(Role.OPERATOR, "POST", all_keys=True)
def upload_snapshot(request: ConsoleRequest) -> HttpResponse:
    """Store an uploaded snapshot and start a job that verifies its digest and indexes it.

    The job deletes the file if it is not a valid snapshot. The cluster is not changed.
    """
    form = UploadForm.posted(request)
    if not form.is_valid():
        return plain(request, NO_FILE, "Choose a file that is not empty.", 422)
    upload = form.cleaned_data["file"]
    size_bytes = upload.size
    if size_bytes > settings.UPLOAD_BYTES_MAX:
        limit_mib = settings.UPLOAD_BYTES_MAX // 2**20
        return plain(request, NO_FILE, f"The file is larger than {limit_mib} MiB.", 413)
    name = uploads.name_for(upload.name or "", now())
    try:
        snapshot_directory.prepare(request.cluster)
        room_in(archive().directory).require(size_bytes)
        directory = archive().path(request.cluster.snapshot_directory)
        open_target(str(directory)).write(name, upload)
    except (ArchiveError, NoRoom, TargetError) as error:
        return plain(request, NOT_STORED, sentence(error), 507)
    detail = f"{size_bytes} bytes, kept until {uploads.ends_at(name):%Y-%m-%d}"
    note(request, "upload backup", name, detail=detail, cluster=request.cluster)
    try:
        job = worker.create(request, Job.Kind.OPEN, open_backup.stages(name))
    except worker.Busy:
        messages.info(
            request,
            (
                "Backup uploaded. You can open it once the console has "
                "finished reading another snapshot."
            ),
        )
        return redirect(page_url(request.cluster, "browse_snapshot", file=name))
    runner.launch(job)
    return redirect("job", request.cluster.slug, job.pk)
