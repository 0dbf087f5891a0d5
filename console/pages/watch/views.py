"""The watch page, which lists the changes in some key ranges.

This view renders the recent events, so the page also works without JavaScript. With JavaScript, a
WebSocket (consumer.py) then adds new events as they happen."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from django.http import HttpResponse
from django.shortcuts import render
from django.urls import reverse

from console.audit_log import etcdctl_for
from console.cluster_api import Denied, Reader
from console.cluster_api.feed import CompactedGap
from console.cluster_api.limited_reader import LimitedReader
from console.cluster_api.timeline import windows
from console.domain.history.cursors import Cursor, Position, pack
from console.domain.history.timeline import TimelineEntry
from console.domain.paging import EVERYTHING
from console.domain.roles import Role
from console.monitoring.authors import AuthorFilter
from console.pages.watch.context import (
    ROWS_MAX,
    dropped_context,
    history_url,
    listed_ranges,
    row_context,
)
from console.pages.watch.forms import WatchForm
from console.pages.watch.scope import RANGES_MAX, Scope, label, pairs_of
from console.web.access import ConsoleRequest, allow
from console.web.change_filter import active_filters
from console.web.change_rows import PAGE_ROWS_MAX, Row, read_page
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
    form = WatchForm(request)
    scope = form.scope.limited_to(request.reader)
    page: dict[str, Any] = {**page_context("watch"), "form": form, **_links_context(request, scope)}
    if form.errors and not scope.requested:  # don't fall back to all keys after a typo
        return render(request, "watch/page.html", page, status=400)
    with attempt("Watching a range of keys", **page):
        denied = _denied_ranges(request.reader, scope)
        readable = [keys for keys in scope.watched if keys not in denied]
        if not readable:
            page |= {
                "listed_ranges": listed_ranges(request.cluster, scope, denied),
                "denied": denied[scope.watched[0]],
                "denied_ranges": list(map(label, denied)),
            }
            return render(request, "watch/page.html", page, status=403)
        past = _read_past(request, scope, readable)
    scope = replace(scope, start=past.start)
    page |= _links_context(request, scope) | _events_context(request, scope, readable, past)
    page["listed_ranges"] = listed_ranges(request.cluster, scope, denied)
    return render(request, "watch/page.html", page, status=400 if form.errors else 200)


def _links_context(request: ConsoleRequest, scope: Scope) -> dict[str, Any]:
    return {
        "scope": scope,
        "omitted": [
            (label(keys), pairs_url(request.path, pairs_of(keys) + scope.filter_pairs))
            for keys in scope.omitted
        ],
        "ranges_max": RANGES_MAX,
        "history_url": history_url(request.cluster, scope),
        "hidden": [pair for keys in scope.requested for pair in pairs_of(keys)] + scope.start_pairs,
        "active_filters": active_filters(request.path, scope.query(), scope.filter_pairs),
        **row_context(request.cluster, scope),
    }


def _denied_ranges(reader: Reader, scope: Scope) -> dict[KeyRange, str]:
    """Return the server's message for each range that the etcd user may not read."""
    denied = {}
    for keys in scope.watched:
        try:
            reader.check_readable(keys)
        except Denied as error:
            denied[keys] = error.message
    return denied


@dataclass(frozen=True, slots=True)
class Past:
    """The first rows of the page. The watch covers the revisions from `start` on, but those up to
    `unread` couldn't be listed, and those up to `compacted` no longer exist."""

    rows: list[Row]
    by_author: AuthorFilter
    start: int
    compacted: int
    unread: int
    newest: int


def _read_past(request: ConsoleRequest, scope: Scope, ranges: list[KeyRange]) -> Past:
    """Read the events since the start of the watch, and earlier ones until a page is full."""
    newest, compacted = request.reader.retained(ranges[0])
    start = min(scope.start or newest + 1, newest + 1)  # a restore can lower the newest revision
    recent = request.reader.recent_start(newest, compacted)
    first = max(recent, compacted + 1, min(start, newest - PAGE_REVISIONS + 1))
    reader = LimitedReader(request.cluster, ranges)
    unread = newest

    def batches() -> Iterator[list[TimelineEntry]]:
        nonlocal unread
        for part in windows(
            reader, EVERYTHING, first=first, last=newest, size=0, shows=scope.wants
        ):
            unread = part.start - 1
            yield part.entries

    def is_full(page: list[TimelineEntry], following: TimelineEntry) -> bool:
        return len(page) >= (PAGE_ROWS_MAX if following.revision < start else ROWS_MAX)

    by_author = AuthorFilter(request.cluster, scope.change_filter.author)
    rows, next_revision = read_page(reader, batches(), scope.change_filter, by_author, is_full)
    if rows:
        start = min(start, rows[-1].entry.revision)
    return Past(rows, by_author, start, compacted, next_revision or unread, newest)


def _events_context(
    request: ConsoleRequest, scope: Scope, ranges: list[KeyRange], past: Past
) -> dict[str, Any]:
    cluster = request.cluster
    position = Position(tuple(Cursor(keys, past.newest + 1) for keys in ranges))
    socket_query = scope.query()
    if request.GET.get("reveal"):
        socket_query.append(("reveal", "1"))
    etcdctl = etcdctl_for(cluster)
    context: dict[str, Any] = {
        "rows": past.rows,
        "rows_max": ROWS_MAX,
        "by_author": past.by_author,
        "position": position,
        "packed": pack(position),
        "socket_url": pairs_url(f"{reverse('home')}ws/c/{cluster.slug}/watch", socket_query),
        "command": "\n".join(etcdctl.watch(keys, past.newest + 1) for keys in ranges),
    }
    if past.start <= past.compacted:
        gaps = [CompactedGap(keys, past.start, past.compacted) for keys in ranges]
        context["gaps"] = [(gap, label(gap.keys)) for gap in gaps]
    oldest_stored = max(past.start, past.compacted + 1)
    if oldest_stored <= past.unread:
        context["dropped"] = dropped_context(cluster, scope, oldest_stored, past.unread)
    return context
