"""Gives pages all users and roles, and shows the progress while a large directory is read.

A view puts `scan_of(request)` into its context as `scan`, and computes its answer only if
`scan.directory` isn't None. Its template encloses the part that needs the answer:

    <div data-directory>
      {% if scan.directory %}…{% endif %}
      {% include "users/_scan.html" %}
    </div>

The include shows the progress, which htmx advances by requesting `scan_progress`. When the scan has
finished, htmx requests the page again with the parameter `scan`, and takes the enclosed part from
it. The include then says when the users and roles were read. The rest of the page works all the
time."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import render
from django_htmx.http import trigger_client_event

from console.cluster_api import Denied, Unreachable
from console.cluster_api.directory_cache import DirectoryScan, directories
from console.domain.roles import Role
from console.web.access import ConsoleRequest, allow


def scan_of(request: ConsoleRequest) -> DirectoryScan:
    """Return the scan of the cluster's users and roles. It advances at most once per request.

    Raises `Denied` if the etcd user may not list them."""
    if not hasattr(request, "scan"):
        request.scan = directories.read(request.reader, request.GET.get("scan", ""))
    return request.scan


@allow(Role.OPERATOR)
def scan_progress(request: ConsoleRequest) -> HttpResponse:
    """Advance a scan, and render its progress. If the cluster doesn't respond, the progress says so
    and tries again. When the scan has finished, trigger the event that reloads the page's part."""
    scan_id = request.GET.get("scan", "")
    failure = None
    try:
        scan: DirectoryScan | None = directories.advance(request.reader, scan_id)
    except Unreachable as error:
        failure = error
        scan = directories.find(request.reader, scan_id)
        if scan is None:
            raise
    if scan and scan.directory:
        return trigger_client_event(HttpResponse(status=204), "scanned")
    return render(request, "users/_scan_progress.html", {"scan": scan, "failure": failure})


def holders_context(request: ConsoleRequest, role: str) -> dict[str, Any]:
    """Return the template context whose `holders` are the names of all users who have `role`.

    `holders` is None until the scan has finished. If the etcd user may not list the users,
    `scan` is None too."""
    try:
        scan = scan_of(request)
    except Denied:
        return {"scan": None, "holders": None}
    holders = scan.directory.holders_of(role) if scan.directory else None
    return {"scan": scan, "holders": holders}
