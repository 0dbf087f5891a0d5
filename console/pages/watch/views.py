"""The watch page, which lists the changes in some key ranges.

This view renders the recent events, so the page also works without JavaScript. With JavaScript, a
WebSocket (consumer.py) then adds new events as they happen."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import render
from django.urls import reverse

from console.audit_log import etcdctl_for
from console.cluster_api import Denied, Reader
from console.cluster_api.limited_reader import LimitedReader
from console.cluster_api.timeline import windows
from console.domain.history.cursors import Cursor, Position, pack
from console.domain.paging import EVERYTHING
from console.domain.roles import Role
from console.monitoring.authors import AuthorFilter
from console.pages.watch.context import export_url, history_url, listed_ranges, row_context
from console.pages.watch.scope import KINDS, RANGES_MAX, Scope, label, pairs_of, scope_of
from console.web.access import ConsoleRequest, allow
from console.web.change_filter import active_filters
from console.web.change_rows import read_page
from console.web.errors import attempt
from console.web.key_urls import pairs_url
from console.web.layout import page_context
from kvserver.client.key_ranges import KeyRange

PAGE_REVISIONS = 5000
"""The number of past revisions in which the page looks for its first rows."""


@allow(Role.VIEWER, own_ranges=True)
def watch(request: ConsoleRequest) -> HttpResponse:
    """Show the recent events. The WebSocket continues after the last revision that this page has
    read, so that no event is missing."""
    scope = scope_of(request.GET).limited_to(request.reader)
    page: dict[str, Any] = {
        **page_context("watch"),
        "scope": scope,
        "omitted": [
            (label(keys), pairs_url(request.path, pairs_of(keys) + scope.filter_pairs))
            for keys in scope.omitted
        ],
        "ranges_max": RANGES_MAX,
        "history_url": history_url(request.cluster, scope),
        "kinds": KINDS,
        "hidden": [pair for keys in scope.requested for pair in pairs_of(keys)],
        "prefix_text": "",
        "change_filter": scope.change_filter,
        "active_filters": active_filters(request.path, scope.query(), scope.filter_pairs),
        **row_context(request.cluster, scope),
    }
    if scope.errors:
        page["prefix_text"] = (request.GET.getlist("prefix") or [""])[-1]
        if not scope.requested:  # don't fall back to all keys after a typo
            return render(request, "watch/page.html", page, status=400)
    with attempt("Watching a range of keys", **page):
        denied = _denied_ranges(request.reader, scope)
        page["listed_ranges"] = listed_ranges(request.cluster, scope, denied)
        readable = [keys for keys in scope.watched if keys not in denied]
        if not readable:
            page |= {"denied": denied[scope.watched[0]], "denied_ranges": list(map(label, denied))}
            return render(request, "watch/page.html", page, status=403)
        page |= _events_context(request, scope, readable)
    return render(request, "watch/page.html", page, status=400 if scope.errors else 200)


def _denied_ranges(reader: Reader, scope: Scope) -> dict[KeyRange, str]:
    """Return the server's message for each range that the etcd user may not read."""
    denied = {}
    for keys in scope.watched:
        try:
            reader.check_readable(keys)
        except Denied as error:
            denied[keys] = error.message
    return denied


def _events_context(
    request: ConsoleRequest, scope: Scope, ranges: list[KeyRange]
) -> dict[str, Any]:
    cluster = request.cluster
    newest, compacted = request.reader.retained(ranges[0])
    recent = request.reader.recent_start(newest, compacted)
    first = max(recent, compacted + 1, newest - PAGE_REVISIONS + 1)
    reader = LimitedReader(cluster, ranges)
    parts = windows(reader, EVERYTHING, first=first, last=newest, size=0, shows=scope.wants)
    by_author = AuthorFilter(cluster, scope.change_filter.author)
    rows, _ = read_page(reader, (part.entries for part in parts), scope.change_filter, by_author)
    position = Position(
        tuple(Cursor(keys, newest + 1) for keys in ranges),
        since=rows[-1].entry.revision if rows else newest + 1,
    )
    socket_query = scope.query()
    if request.GET.get("reveal"):
        socket_query.append(("reveal", "1"))
    etcdctl = etcdctl_for(cluster)
    return {
        "rows": rows,
        "by_author": by_author,
        "position": position,
        "packed": pack(position),
        "socket_url": pairs_url(f"{reverse('home')}ws/c/{cluster.slug}/watch", socket_query),
        "export_url": export_url(cluster, scope, position.since, newest),
        "command": "\n".join(etcdctl.watch(keys, newest + 1) for keys in ranges),
    }
