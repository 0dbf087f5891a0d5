"""Converts a time entered by the user to a revision, and redirects to a page at that revision."""

from __future__ import annotations

from datetime import UTC, datetime
from urllib.parse import parse_qsl, urlsplit

from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect
from django.utils.timezone import now

from console.cluster_api import Denied
from console.domain.paging import EVERYTHING
from console.domain.roles import Role
from console.monitoring.time_lookup import NoRevisionAtTime, revision_at_time
from console.web.access import ConsoleRequest, allow
from console.web.errors import plain
from console.web.key_urls import query_url

REVISION_FIELDS = {"keys": "rev", "key": "rev", "keys/search": "rev", "history": "at"}
"""Maps each page that can show an earlier revision to the query parameter that selects it."""


@allow(Role.VIEWER)
def at_time(request: ConsoleRequest) -> HttpResponse:
    """Redirect to a page at the revision of a past time. Query parameters: `page` and `time`."""
    try:
        parts = urlsplit(request.GET.get("page", ""))
    except ValueError:
        parts = urlsplit("")
    cluster_path = f"/c/{request.cluster.slug}/"
    field = (
        REVISION_FIELDS.get(parts.path.removeprefix(cluster_path))
        if parts.path.startswith(cluster_path)
        else None
    )
    if field is None or parts.netloc:
        return plain(request, "This page is not shown as of a time", "", 400)
    try:
        requested = _parse_time(request.GET.get("time", ""))
        match = revision_at_time(request.cluster, requested, now(), **_retained_revisions(request))
    except NoRevisionAtTime as error:
        back = query_url(parts.path, **dict(parse_qsl(parts.query)))
        return plain(request, "There is no revision of that time", str(error), 404, back=back)
    messages.info(request, match.description)
    query = dict(parse_qsl(parts.query)) | {field: str(match.revision)}
    # Drop the paging parameters, so that the listing starts at its first page.
    params = {name: value for name, value in query.items() if name not in {"after", "seen", "pin"}}
    return redirect(query_url(parts.path, **params))


def _parse_time(text: str) -> datetime:
    try:
        requested = datetime.fromisoformat(text.strip())
    except ValueError:
        raise NoRevisionAtTime(f"{text[:40]!r} is no time: 2026-11-29 12:30:00 is one.") from None
    if not 1970 < requested.year < 9998:
        raise NoRevisionAtTime(f"There was no store in the year {requested.year}.")
    return requested.astimezone(UTC) if requested.tzinfo else requested.replace(tzinfo=UTC)


def _retained_revisions(request: ConsoleRequest) -> dict[str, int]:
    """Return the newest and the compacted revision, or zeros if permission is denied."""
    try:
        newest = request.reader.newest_revision(EVERYTHING)
        return {"newest": newest, "compacted": request.reader.compacted(EVERYTHING, newest)}
    except Denied:
        # The target page reports a compacted revision itself.
        return {"newest": 0, "compacted": 0}
