"""The watch page. It also works without scripts; with them, a WebSocket adds new events."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import etcdctl_for
from console.cluster_api import ClusterError, Denied, Reader
from console.domain.byte_text import show
from console.domain.history.cursors import Cursor, Position, pack
from console.domain.records import History
from console.domain.roles import Role
from console.monitoring.authors import changes_of
from console.pages.watch.context import asked_of, export_url, rows_of, url
from console.pages.watch.scope import KINDS, Scope, label, pairs_of, scope_of
from console.web.access import ConsoleRequest, allow
from console.web.errors import cluster_error
from console.web.layout import page_context
from kvserver.client.key_ranges import KeyRange

PAGE_REVISIONS = 500
"""A page reads this many revisions, the newest or those from the one asked for on."""
ROWS_AT_FIRST = 50


@dataclass(frozen=True, slots=True)
class RangeHistory:
    """The history of one range, or the error."""

    keys: KeyRange
    newest: int = 0
    found: History | None = None
    refused: ClusterError | None = None


@allow(Role.VIEWER)
def watch(request: ConsoleRequest) -> HttpResponse:
    """Shows events of the past. The WebSocket continues after the last revision that this page has
    read, so that no event is missing."""
    scope = scope_of(request.GET)
    page: dict[str, Any] = {
        **page_context("watch"),
        "scope": scope,
        "kinds": KINDS,
        "text": show(scope.text),
        "hidden": [pair for keys in scope.asked for pair in pairs_of(keys)],
        "typed": "",
    }
    if scope.mistakes:
        page["typed"] = (request.GET.getlist("prefix") or [""])[-1]
        if not scope.asked:  # a slip is not every key
            return render(request, "watch/page.html", page, status=400)
    ranges = read_histories(request.reader, scope)
    refusals = [one.refused for one in ranges if one.refused]
    unusable = next((error for error in refusals if not isinstance(error, Denied)), None)
    if unusable:
        return cluster_error(request, unusable, "Watching a range of keys", **page)
    denied = {
        one.keys: f"{one.refused.code} {one.refused.message}" for one in ranges if one.refused
    }
    page["asked"] = asked_of(request.cluster, scope, denied)
    if len(refusals) == len(ranges):
        context = {"denied": refusals[0], "denied_ranges": [label(keys) for keys in denied]}
        return render(request, "watch/page.html", page | context, status=403)
    status = 400 if scope.mistakes else 200
    context = page | _found(request, scope, [one for one in ranges if one.found])
    return render(request, "watch/page.html", context, status=status)


def read_histories(reader: Reader, scope: Scope) -> list[RangeHistory]:
    """Each range at once with the others: two calls a range, and no slow one adds to another."""

    def read_range(keys: KeyRange) -> RangeHistory:
        try:
            newest = reader.newest_revision(keys)
            start = scope.start or max(1, newest - PAGE_REVISIONS + 1)
            if start > newest:
                return RangeHistory(keys, newest, History((), start, 0, start - 1, newest, 0, True))
            until = min(newest, start + PAGE_REVISIONS - 1)
            return RangeHistory(keys, newest, reader.history(keys, start=start, until=until))
        except ClusterError as error:
            return RangeHistory(keys, refused=error)

    with ThreadPoolExecutor(len(scope.ranges)) as pool:
        return list(pool.map(read_range, scope.ranges))


def _found(request: ConsoleRequest, scope: Scope, ranges: list[RangeHistory]) -> dict[str, Any]:
    histories = [one.found for one in ranges if one.found]
    wanted = (event for found in histories for event in found.events if scope.wants(event))
    events = sorted(wanted, key=lambda event: event.revision)
    shown = events[-ROWS_AT_FIRST:]
    newest = max(one.newest for one in ranges)
    read_to = min(found.read_to for found in histories)
    first = min(found.first for found in histories)
    compacted = max(found.compacted for found in histories)
    position = Position(
        tuple(Cursor(one.keys, _next(one)) for one in ranges),
        since=max(1, shown[0].revision if shown and not scope.start else first),
    )
    tool = etcdctl_for(request.cluster)
    return {
        "rows": rows_of(shown),
        "changes": changes_of(request.cluster, (event.revision for event in shown)),
        "unshown": len(events) - len(shown) + sum(found.left_out for found in histories),
        "revisions_read": (first, read_to),
        "newest": newest,
        "compacted": compacted if scope.start and compacted >= scope.start else 0,
        "later_url": _from(request, scope, read_to + 1) if read_to < newest else None,
        "position": position,
        "packed": pack(position),
        "socket_url": url(f"/ws/c/{request.cluster.slug}/watch", _sound(scope).query(start=False)),
        "export_url": export_url(request.cluster, scope, position.since, read_to)
        if shown
        else None,
        "command": "\n".join(tool.watch(one.keys, _next(one)) for one in ranges),
    }


def _next(history: RangeHistory) -> int:
    assert history.found
    return max(history.found.read_to, history.found.compacted) + 1


def _sound(scope: Scope) -> Scope:
    return Scope(scope.asked, scope.kind, scope.text)


def _from(request: ConsoleRequest, scope: Scope, revision: int) -> str:
    return url(request.path, [*scope.query(start=False), ("rev", str(revision))])
