"""Views that restore an old version of a key, unless the key was changed concurrently."""

from __future__ import annotations

from functools import partial
from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.domain.byte_text import show
from console.domain.records import Key, LeaseTime
from console.domain.roles import Role
from console.domain.values.diff import compare_bytes
from console.pages.keys.context import key_context, lease_of
from console.pages.keys.writes import restore_version
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.errors import attempt
from console.web.key_urls import key_of, key_url, number_of
from console.web.long_work import without_limit
from console.web.redirects import referring_path


@allow(Role.EDITOR, "GET", "POST", writes=True)
def restore_key(request: WriteRequest) -> HttpResponse:
    """Preview the restore of a key's old version; on POST, write it and offer an undo.

    The URL parameter `rev` is the revision to restore. `undoes` is the revision that the user has
    chosen to undo in History, if any."""
    name = key_of(request)
    revision = number_of(request.GET.get("rev", ""))
    page = key_context(name) | {"tab": "history", "revision": revision}
    operation = f"Restoring the key {show(name)} as of revision {revision}"
    more = {"newest_url": key_url(request.cluster, name)}
    with attempt(operation, **page, **more):
        old, newest = request.reader.version(name, revision)
        if old is None or not revision:
            return render(request, "keys/absent.html", {**page, "newest": newest}, status=404)
        target = f"{show(name)} as of revision {revision}"
        preview = partial(_render_preview, request, old, page)
        return restore_version(request, old, "put back key", target, preview)


def _render_preview(
    request: ConsoleRequest, old: Key, page: dict[str, Any], conflict: int | None = None
) -> HttpResponse:
    """Render the page that previews restoring the key version `old`. `conflict` is set if an
    attempt failed because the key had changed; it is the mod_revision that the attempt expected."""
    current, newest = request.reader.key(old.key)
    lease = lease_of(request, old)
    undone_revision = number_of(request.GET.get("undoes", ""))
    has_later_changes = False
    cancel_url = key_url(request.cluster, old.key, "key_history")
    if undone_revision:
        undone, _ = request.reader.version(old.key, undone_revision)
        has_later_changes = undone != current
        if request.method == "GET":
            cancel_url = referring_path(request) or cancel_url
    context = {
        **page,
        "old": old,
        "now": current,
        "newest": newest,
        "diff": without_limit(compare_bytes, current.value if current else None, old.value),
        "is_same": current is not None and current.value == old.value,
        "old_lease": lease if _may_attach(lease, current) else None,
        "conflict": conflict,
        "undone_revision": undone_revision,
        "has_later_changes": has_later_changes,
        "cancel_url": cancel_url,
    }
    return render(request, "history/restore.html", context, status=200 if conflict is None else 409)


def _may_attach(lease: LeaseTime | None, current: Key | None) -> bool:
    """Whether to offer reattaching an old version's `lease` when a key is restored. The lease must
    still exist and differ from the key's current lease."""
    return bool(
        lease and lease.remaining_seconds >= 0 and (not current or current.lease != lease.id)
    )
