"""Leads from a time to the page as of the revision at that time."""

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
"""Pages of a cluster that can be shown as of a revision, and the name of their field for it."""


@allow(Role.VIEWER)
def at_time(request: ConsoleRequest) -> HttpResponse:
    """`time`, of UTC where it names no zone, and `page`, an address of this cluster."""
    try:
        parts = urlsplit(request.GET.get("page", ""))
    except ValueError:
        parts = urlsplit("")
    here = f"/c/{request.cluster.slug}/"
    field = (
        REVISION_FIELDS.get(parts.path.removeprefix(here)) if parts.path.startswith(here) else None
    )
    if field is None or parts.netloc:
        return plain(request, "This page is not shown as of a time", "", 400)
    try:
        asked = _parse_time(request.GET.get("time", ""))
        found = revision_at_time(request.cluster, asked, now(), **_window(request))
    except NoRevisionAtTime as error:
        back = query_url(parts.path, **dict(parse_qsl(parts.query)))
        return plain(request, "There is no revision of that time", str(error), 404, back=back)
    messages.info(request, found.description)
    query = dict(parse_qsl(parts.query)) | {field: str(found.revision)}
    # Another time is another listing: its first page.
    kept = {name: value for name, value in query.items() if name not in {"after", "seen", "pin"}}
    return redirect(query_url(parts.path, **kept))


def _parse_time(text: str) -> datetime:
    try:
        asked = datetime.fromisoformat(text.strip())
    except ValueError:
        raise NoRevisionAtTime(f"{text[:40]!r} is no time: 2026-11-29 12:30:00 is one.") from None
    if not 1970 < asked.year < 9998:
        raise NoRevisionAtTime(f"There was no store in the year {asked.year}.")
    return asked.astimezone(UTC) if asked.tzinfo else asked.replace(tzinfo=UTC)


def _window(request: ConsoleRequest) -> dict[str, int]:
    """The retained history, as far as this connection may read it."""
    try:
        newest = request.reader.newest_revision(EVERYTHING)
        return {"newest": newest, "compacted": request.reader.compacted(EVERYTHING, newest)}
    except Denied:
        # The page that follows says when its revision is compacted.
        return {"newest": 0, "compacted": 0}
