"""Opens a snapshot of Keydeck or etcd, and restores single keys from it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from django.http import HttpResponse
from django.shortcuts import redirect, render
from django.urls import reverse

from console.audit_log import note
from console.cluster_api import backups
from console.cluster_api.backups import BackupError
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
from console.jobs.backups.open_backup import file_of
from console.models import Job
from console.pages.keys.writes import put_key, restore_command, toast
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.errors import attempt, plain
from console.web.key_urls import (
    BadAddress,
    bytes_of,
    key_of,
    key_url,
    number_of,
    page_url,
    query_url,
)
from console.web.layout import page_context
from kvserver.client.key_ranges import prefix_range
from kvserver.client.txn import Put

GONE = "This snapshot cannot be opened"


@allow(Role.OPERATOR, "GET", "POST")
def browse(request: ConsoleRequest) -> HttpResponse:
    """`file`; `prefix` and `after` of a page. POST reads the file once, as a job."""
    name = request.POST.get("file") or request.GET.get("file", "")
    try:
        path = file_of(request.cluster, name)
        if request.method == "POST":
            return _open(request, name)
        prefix_text = request.GET.get("prefix", "")
        prefix, after = bytes_of(prefix_text), bytes_of(request.GET.get("after", ""))
        seen = number_of(request.GET.get("seen", "")) if after else 0
    except (ArchiveError, BadAddress) as error:
        return plain(request, GONE, f"{error}.", 404)
    context = page_context("maintenance", name) | {
        "file": name,
        "prefix_text": prefix_text,
        "prefix": prefix,
    }
    context["is_upload"] = uploads.is_upload(name)
    index = index_path(path)
    if not index.exists():
        return render(request, "backups/backup.html", context)
    entries, count = backup_index.page_of(index, prefix_range(prefix), after or None, PAGE_KEYS)
    here = reverse("browse_snapshot", args=[request.cluster.slug])
    context |= {
        "facts": backup_index.facts(index),
        "entries": [(one, _key_url(request, name, one.key)) for one in entries],
        "count": count,
        "first": seen + 1,
        "last": seen + len(entries),
        "next_url": query_url(
            here,
            file=name,
            prefix=prefix_text,
            after=show(entries[-1].key),
            seen=seen + len(entries),
        )
        if entries and seen + len(entries) < count
        else None,
    }
    return render(request, "backups/backup.html", context)


def _open(request: ConsoleRequest, name: str) -> HttpResponse:
    try:
        job = worker.create(request, Job.Kind.OPEN, open_backup.stages(name))
    except worker.Busy:
        return plain(request, "Another snapshot is being opened", "One at a time.", 409)
    note(request, "open snapshot", name, cluster=request.cluster)
    runner.launch(job)
    return redirect("job", request.cluster.slug, job.pk)


def _key_url(request: ConsoleRequest, file: str, key: bytes) -> str:
    return key_url(request.cluster, key, "snapshot_key", file=file)


@allow(Role.OPERATOR, "GET", "POST", writes=True)
def snapshot_key(request: WriteRequest) -> HttpResponse:
    """One key of `file` and its current value. POST restores it, guarded by `base`."""
    name = request.GET.get("file", "")
    try:
        path, key = file_of(request.cluster, name), key_of(request)
        base = number_of(request.POST.get("base", ""))
        kept = _kept(path, key)
    except (ArchiveError, BadAddress, BackupError, OSError) as error:
        return plain(request, GONE, f"{error}.", 404)
    if kept is None:
        text = f"The snapshot holds no key {show(key)}, or has not been opened yet."
        return plain(request, "There is no such key in it", text, 404)
    context = page_context("maintenance", show(key)) | {"file": name, "key": key, "kept": kept}
    tried = f"Looking at the key {show(key)}"
    with attempt(tried, **page_context("maintenance", "Snapshots")):
        if request.method == "POST":
            return _put(request, kept, base, name, context)
        return _plan(request, kept, context)


def _kept(path: Path, key: bytes) -> Key | None:
    index = index_path(path)
    entry = backup_index.entry_of(index, key) if index.exists() else None
    return backups.key_at(str(path), entry.revision_key) if entry else None


def _plan(
    request: ConsoleRequest, kept: Key, context: dict[str, Any], conflict: int | None = None
) -> HttpResponse:
    now, newest = request.reader.key(kept.key)
    context |= {
        "now": now,
        "newest": newest,
        "is_same": now is not None and now.value == kept.value,
        "diff": compare_bytes(now.value if now else None, kept.value),
        "conflict": conflict,
        "back": page_url(request.cluster, "browse_snapshot", file=context["file"]),
        "command": restore_command(request, kept, now),
    }
    status = 200 if conflict is None else 409
    return render(request, "backups/backup_key.html", context, status=status)


def _put(
    request: WriteRequest, kept: Key, base: int, file: str, context: dict[str, Any]
) -> HttpResponse:
    """The key keeps its current lease, because the lease in the snapshot probably doesn't exist any
    more."""
    assert kept.value is not None
    keeps_lease = base > 0 and request.POST.get("lease") == "keep"
    put, target = Put(kept.key, kept.value, 0, keeps_lease), f"{show(kept.key)} from {file}"
    written = put_key(request, "take key out of snapshot", put, base=base, target=target)
    if not written.is_done:
        return _plan(request, kept, context, conflict=base)
    toast(request, "Restored", kept.key, mod=written.revision, to=base)
    return redirect(key_url(request.cluster, kept.key))
