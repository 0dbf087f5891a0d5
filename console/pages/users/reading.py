"""Gives pages all users and roles, and shows the progress while a large directory is read.

A view puts `reading_of(request)` into its context as `reading`, and computes its answer only if
`reading.directory` isn't None. Its template encloses the part that needs the answer:

    <div data-directory>
      {% if reading.directory %}…{% endif %}
      {% include "users/_reading.html" %}
    </div>

The include shows the progress, which requests the same page with the parameter `reading`. The
response is the next progress, or finally the page, from which htmx takes the enclosed part. The
include then says when the users and roles were read. The rest of the page works all the time."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import render
from django_htmx.http import reselect, retarget

from console.cluster_api import Denied, Unreachable
from console.cluster_api.directory_cache import Reading, directories
from console.web.access import ConsoleRequest


def reading_of(request: ConsoleRequest) -> Reading:
    """Return the reading of the cluster's users and roles. It advances at most once per request.

    Raises `Denied` if the etcd user may not list them."""
    if not hasattr(request, "reading"):
        request.reading = directories.read(request.reader, request.GET.get("reading", ""))
    return request.reading


def unfinished_progress(request: ConsoleRequest) -> HttpResponse | None:
    """Return only the next progress, if htmx continues a reading and this request doesn't finish
    it. Otherwise return None. If the cluster doesn't respond, the progress says so and tries again,
    so that the rest of the page stays."""
    if not request.htmx or "reading" not in request.GET:
        return None
    try:
        context: dict[str, Any] = {"reading": reading_of(request)}
    except Unreachable as error:
        reading = directories.unfinished(request.reader, request.GET["reading"])
        if reading is None:
            raise
        context = {"reading": reading, "failure": error}
    if context["reading"].directory:
        return None
    response = render(request, "users/_reading.html", context)
    return reselect(retarget(response, "this"), "[data-state=reading]")


def holders_context(request: ConsoleRequest, role: str) -> dict[str, Any]:
    """Return the template context whose `holders` are the names of all users who have `role`.

    `holders` is None until the reading has finished. If the etcd user may not list the users,
    `reading` is None too."""
    try:
        reading = reading_of(request)
    except Denied:
        return {"reading": None, "holders": None}
    holders = reading.directory.holders_of(role) if reading.directory else None
    return {"reading": reading, "holders": holders}
