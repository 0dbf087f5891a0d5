"""Views that list the keys in a snapshot file of Keydeck or etcd, and restore single keys from it.

A snapshot must be opened first: a background job reads the file and builds an index of its keys."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

from django.http import HttpResponse
from django.shortcuts import redirect, render
from django.urls import reverse

from console.audit_log import note
from console.backups.saved_snapshots import file_of, label_of, row_of, verified_file
from console.cluster_api import snapshots
from console.domain.backups import backup_index, uploads
from console.domain.backups.archive import ArchiveError
from console.domain.backups.backup_index import index_path
from console.domain.byte_text import show
from console.domain.paging import PAGE_KEYS
from console.domain.records import Key
from console.domain.roles import Role
from console.domain.values.diff import compare_bytes
from console.jobs import runner, worker
from console.jobs.backups import open_backup
from console.models import Job
from console.pages.backups.forms import PrefixForm, file_name_of
from console.pages.keys.writes import restore_version
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.errors import attempt, plain, sentence
from console.web.key_urls import (
    InvalidInput,
    bytes_of,
    key_of,
    key_url,
    number_of,
    page_url,
    query_url,
)
from console.web.layout import page_context
from console.web.long_work import without_limit
from kvserver.client.key_ranges import prefix_range
from kvserver.errors import BackupError

CANNOT_OPEN = "This snapshot can't be opened"


@allow(Role.OPERATOR, "GET", "POST", all_keys=True)
def browse(request: ConsoleRequest) -> HttpResponse:
    """List the keys of the snapshot in the query parameter `file`. POST starts indexing it."""
    name = file_name_of(request)
    try:
        path = file_of(request.cluster, name)
        if request.method == "POST":
            return _start_indexing(request, name)
        after = bytes_of(request.GET.get("after", ""))
        seen = number_of(request.GET.get("seen", "")) if after else 0
    except (ArchiveError, InvalidInput) as error:
        return plain(request, CANNOT_OPEN, sentence(error), 404)
    form = PrefixForm(request, request.GET)
    prefix = form.cleaned_data["prefix"] if form.is_valid() else b""
    prefix_text = show(prefix)
    context = page_context("snapshots", f"Snapshot {label_of(request.cluster, name)}") | {
        "form": form,
        "is_removable": uploads.is_upload(name) or row_of(request.cluster, name),
        "file": name,
        "prefix_text": prefix_text,
        "prefix": prefix,
    }
    index = index_path(path)
    if not index.exists():
        return render(request, "backups/backup.html", context)
    context["facts"] = backup_index.facts(index)
    if form.errors:
        return render(request, "backups/backup.html", context, status=form.status)
    entries, count = backup_index.page_of(index, prefix_range(prefix), after or None, PAGE_KEYS)
    base_url = reverse("browse_snapshot", args=[request.cluster.slug])
    last = seen + len(entries)
    next_url = None
    if entries and last < count:
        last_key = show(entries[-1].key)
        next_url = query_url(base_url, file=name, prefix=prefix_text, after=last_key, seen=last)
    context |= {
        "entries": [(entry, _key_url(request, name, entry.key)) for entry in entries],
        "count": count,
        "first": seen + 1,
        "last": last,
        "next_url": next_url,
    }
    return render(request, "backups/backup.html", context)


def _start_indexing(request: ConsoleRequest, name: str) -> HttpResponse:
    try:
        job = worker.create(request, Job.Kind.OPEN, open_backup.stages(name))
    except worker.Busy:
        return plain(
            request,
            "Another snapshot is being opened",
            "Wait for it to finish, then try again.",
            409,
        )
    note(request, "open snapshot", name, cluster=request.cluster)
    runner.launch(job)
    return redirect("job", request.cluster.slug, job.pk)


def _key_url(request: ConsoleRequest, file: str, key: bytes) -> str:
    return key_url(request.cluster, key, "snapshot_key", file=file)


@allow(Role.OPERATOR, "GET", "POST", writes=True, all_keys=True)
def snapshot_key(request: WriteRequest) -> HttpResponse:
    """Compare a key in a snapshot with its current value. POST restores the key, unless it has
    changed since the comparison."""
    name = request.GET.get("file", "")
    try:
        path = (verified_file if request.method == "POST" else file_of)(request.cluster, name)
        key = key_of(request)
        saved = _read_saved_key(path, key)
    except (ArchiveError, InvalidInput, BackupError, OSError) as error:
        return plain(request, CANNOT_OPEN, sentence(error), 404)
    if saved is None:
        text = f"The snapshot doesn't contain the key {show(key)}, or hasn't been opened yet."
        return plain(request, "Key not found in the snapshot", text, 404)
    context = page_context("snapshots", show(key)) | {"file": name, "key": key, "saved": saved}
    context["label"] = label_of(request.cluster, name)
    operation = f"Reading the key {show(key)}"
    with attempt(operation, **page_context("snapshots")):
        target = f"{show(key)} from {name}"
        preview = partial(_render_preview, request, saved, context)
        return restore_version(request, saved, "restore key from snapshot", target, preview)


def _read_saved_key(path: Path, key: bytes) -> Key | None:
    index = index_path(path)
    entry = backup_index.entry_of(index, key) if index.exists() else None
    return snapshots.key_at(str(path), entry.revision_key) if entry else None


def _render_preview(
    request: ConsoleRequest, saved: Key, context: dict[str, Any], conflict: int | None = None
) -> HttpResponse:
    """Show the difference between the current value and the snapshot's key `saved`. `conflict` is
    set after a restore has failed because the key no longer had that mod revision."""
    current, newest = request.reader.key(saved.key)
    context |= {
        "now": current,
        "newest": newest,
        "is_same": current is not None and current.value == saved.value,
        "diff": without_limit(compare_bytes, current.value if current else None, saved.value),
        "conflict": conflict,
        "back": page_url(request.cluster, "browse_snapshot", file=context["file"]),
    }
    status = 200 if conflict is None else 409
    return render(request, "backups/backup_key.html", context, status=status)
