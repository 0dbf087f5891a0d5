"""The watch page, which lists the changes in some key ranges.

This view renders the recent events, so the page also works without JavaScript. With JavaScript, a
WebSocket (consumer.py) then adds new events as they happen."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any

from django.http import HttpResponse
from django.shortcuts import render
from django.urls import reverse

from console.audit_log import etcdctl_for
from console.cluster_api import Denied, Reader
from console.cluster_api.limited_reader import LimitedReader, within_own_ranges
from console.cluster_api.read_slots import read_slot
from console.domain.history.cursors import Cursor, Position, pack
from console.domain.paging import EVERYTHING
from console.domain.records import History
from console.domain.roles import Role
from console.pages.watch.context import export_url, listed_ranges, rows_of
from console.pages.watch.scope import KINDS, RANGES_MAX, Scope, label, pairs_of, scope_of
from console.web.access import ConsoleRequest, allow
from console.web.errors import attempt
from console.web.key_urls import pairs_url
from console.web.layout import page_context
from kvserver.client.key_ranges import KeyRange

PAGE_REVISIONS = 500
"""The number of past revisions whose events the watch page reads when it loads."""
ROWS_AT_FIRST = 50


@dataclass(frozen=True, slots=True)
class RangeHistory:
    """The history of one range, or the error from reading it.

    `newest` is the cluster's newest revision. `recent_start` is the oldest revision from which the
    page reads events, because reading older events can delay etcd's writes."""

    keys: KeyRange
    newest: int = 0
    history: History | None = None
    error: Denied | None = None
    recent_start: int = 1


@allow(Role.VIEWER)
def watch(request: ConsoleRequest) -> HttpResponse:
    """Show the recent events. The WebSocket continues after the last revision that this page has
    read, so that no event is missing."""
    scope = _default_to_readable_ranges(request, scope_of(request.GET))
    page: dict[str, Any] = {
        **page_context("watch"),
        "scope": scope,
        "kinds": KINDS,
        "hidden": [pair for keys in scope.requested for pair in pairs_of(keys)],
        "prefix_text": "",
        **scope.change_filter.context(request.path, scope.query()),
    }
    if scope.errors:
        page["prefix_text"] = (request.GET.getlist("prefix") or [""])[-1]
        if not scope.requested:  # don't fall back to all keys after a typo
            return render(request, "watch/page.html", page, status=400)
    with attempt("Watching a range of keys", **page):
        ranges = read_histories(request.reader, scope)
    refusals = [result.error for result in ranges if result.error]
    denied = {result.keys: result.error.message for result in ranges if result.error}
    page["listed_ranges"] = listed_ranges(request.cluster, scope, denied)
    if len(refusals) == len(ranges):
        context = {"denied": refusals[0], "denied_ranges": [label(keys) for keys in denied]}
        return render(request, "watch/page.html", page | context, status=403)
    status = 400 if scope.errors else 200
    context = page | _events_context(
        request, scope, [result for result in ranges if result.history]
    )
    return render(request, "watch/page.html", context, status=status)


def _default_to_readable_ranges(request: ConsoleRequest, scope: Scope) -> Scope:
    """Watch the user's readable ranges if the URL names none."""
    if scope.requested or scope.errors:
        return scope
    reader = within_own_ranges(request.reader)
    if not isinstance(reader, LimitedReader):
        return scope
    return replace(scope, requested=tuple(reader.parts(EVERYTHING)[:RANGES_MAX]))


def read_histories(reader: Reader, scope: Scope) -> list[RangeHistory]:
    """Read the history of all ranges concurrently. Only recent revisions are read."""

    def read_range(keys: KeyRange) -> RangeHistory:
        try:
            newest, compacted = reader.retained(keys)
            recent = reader.recent_start(newest, compacted)
            start = scope.start
            if start < recent:
                start = max(recent, newest - PAGE_REVISIONS + 1)
            if start > newest:
                empty_history = History(
                    events=(),
                    first=start,
                    compacted=0,
                    read_to=start - 1,
                    until=newest,
                    left_out=0,
                    is_complete=True,
                )
                return RangeHistory(keys, newest, empty_history, recent_start=recent)
            until = min(newest, start + PAGE_REVISIONS - 1)
            scan = reader.scan(keys, start=start, until=until)
            history = scan.newest(shared_by=len(scope.ranges))
            return RangeHistory(keys, newest, history, recent_start=recent)
        except Denied as error:
            return RangeHistory(keys, error=error)

    # Read slots limit how many views hold large values in memory. Take this view's slot in the
    # request's thread, before the pool's threads start reading.
    reader.take_read_slot(scope.ranges[0].start)
    with ThreadPoolExecutor(len(scope.ranges)) as pool:
        ranges = list(pool.map(read_range, scope.ranges))
    histories = (result.history for result in ranges if result.history)
    read_slot.count(sum(event.size_bytes for history in histories for event in history.events))
    return ranges


def _events_context(
    request: ConsoleRequest, scope: Scope, ranges: list[RangeHistory]
) -> dict[str, Any]:
    histories = [result.history for result in ranges if result.history]
    matching = (event for history in histories for event in history.events if scope.wants(event))
    events = sorted(matching, key=lambda event: event.revision)
    rows = rows_of(request.cluster, events, folds=scope.folds, rows_max=ROWS_AT_FIRST)
    unshown = len(events) - sum(row.fold.times for row in rows)
    recent = max(result.recent_start for result in ranges)
    newest = max(result.newest for result in ranges)
    read_to = min(history.read_to for history in histories)
    first = min(history.first for history in histories)
    compacted = max(history.compacted for history in histories)
    position = Position(
        tuple(Cursor(result.keys, _next_revision(result)) for result in ranges),
        since=max(1, events[0].revision if events and not scope.start else first),
    )
    socket_query = scope.query(start=False)
    if request.GET.get("reveal"):
        socket_query.append(("reveal", "1"))
    etcdctl = etcdctl_for(request.cluster)
    return {
        "rows": rows,
        "skipped": (scope.start, first - 1) if 0 < scope.start < recent else None,
        "unshown": unshown + sum(history.left_out for history in histories),
        "revisions_read": (first, read_to),
        "newest": newest,
        "compacted": compacted if scope.start and compacted >= scope.start else 0,
        "later_url": _url_from_revision(request, scope, read_to + 1) if read_to < newest else None,
        "position": position,
        "packed": pack(position),
        "socket_url": pairs_url(
            f"{reverse('home')}ws/c/{request.cluster.slug}/watch", socket_query
        ),
        "export_url": export_url(request.cluster, scope, position.since, read_to) if rows else None,
        "command": "\n".join(
            etcdctl.watch(result.keys, _next_revision(result)) for result in ranges
        ),
    }


def _next_revision(result: RangeHistory) -> int:
    assert result.history
    return max(result.history.read_to, result.history.compacted) + 1


def _url_from_revision(request: ConsoleRequest, scope: Scope, revision: int) -> str:
    return pairs_url(request.path, [*scope.query(start=False), ("rev", str(revision))])
