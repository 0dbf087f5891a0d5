"""The history of one key: its versions, and a comparison of any two of them."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import etcdctl_for
from console.domain.byte_text import show
from console.domain.history.versions import KeyVersions, Version, versions, window
from console.domain.roles import Role
from console.domain.values.diff import compare_bytes
from console.domain.values.page_budget import page_scope
from console.monitoring.authors import changes_of
from console.monitoring.unknown_authors import by_reason, explained
from console.pages.history.backup_link import backup_url
from console.pages.history.older import older_search, replay_from, wants_older_history
from console.pages.keys.context import key_tab_context
from console.web.access import ConsoleRequest, allow
from console.web.change_filter import filter_url
from console.web.errors import attempt
from console.web.key_urls import key_of, key_url, number_of, page_url
from console.web.long_work import without_limit
from kvserver.client.key_ranges import one_key

SEARCH_REVISIONS_MIN = 50_000
"""To find out when a key was deleted, the page must search past events. The first request searches
at most this many revisions. On Keydeck, each later request searches at least this many."""


@allow(Role.VIEWER, own_ranges=True)
def key_history(request: ConsoleRequest) -> HttpResponse:
    """List a key's versions, backwards from the revision in the URL parameter `at`. If the URL has
    two revisions `a` and `b`, also compare their values."""
    name = key_of(request)
    revisions = [number_of(request.GET.get(side, "")) for side in ("a", "b")]
    page = key_tab_context(request, name, "history")
    operation = f"Reading the history of the key {show(name)}"
    with attempt(operation, **page):
        with page_scope():  # the comparison comes first, so that it waits with few values
            comparison = _comparison(request, name, *revisions) if all(revisions) else None
        context = _history(request, name)
        if comparison:
            context["comparison"] = comparison
            context |= _neighbour_urls(name, request, context["rows"], max(revisions))
    return render(request, "history/key.html", page | context)


def _history(request: ConsoleRequest, name: bytes) -> dict[str, Any]:
    """Return the template context with a page of the key's versions."""
    current, newest = request.reader.key(name)
    compacted = request.reader.compacted(one_key(name), newest)
    position = number_of(request.GET.get("at", ""))
    # A version that is older than the compaction can only be read at the compact revision.
    until = min(max(position or newest, compacted), newest)
    start = newest - SEARCH_REVISIONS_MIN
    if wants_older_history(request):
        # Search as many revisions as all earlier requests together.
        already_searched = newest - until
        start = until - max(SEARCH_REVISIONS_MIN, already_searched)
    recent_start = request.reader.recent_start(newest, compacted)
    start = max(start, replay_from(request, recent_start, newest, until))
    page = request.reader.versions(name, until=until, compacted=compacted, replay_from=start)
    rows = versions(page, current, compacted)
    if len(rows) < len(page.events):
        page = KeyVersions(page.events[: len(rows)], next_revision=rows[-1].older)
    changes, reasons = explained(request.cluster, changes_of(request.cluster, page.events))
    # A version from an earlier page stays selectable: the compared one, or else the current one.
    compared = number_of(request.GET.get("b", ""))
    newer = [compared, current.mod_revision if current else 0]
    context: dict[str, Any] = {
        "newer": next((revision for revision in newer if revision > until), 0),
        "compared": compared,
        "found": current,
        "newest": newest,
        "position": position,
        "rows": rows,
        "filter_url": filter_url(page_url(request.cluster, "history"), [("key", show(name))]),
        "next_revision": page.next_revision,
        "changes": changes,
        "unknown_authors": by_reason(reasons),
        "backup_url": backup_url(request, compacted, [("key", show(name))]),
        "window": window(compacted, newest, ()),
        "command": etcdctl_for(request.cluster).watch(one_key(name), newest + 1),
    }
    if page.unread:
        has_found = bool(page.events)
        context["older"] = older_search(
            request, page.unread, newest, compacted, has_found=has_found
        )
    return context


def _neighbour_urls(
    name: bytes, request: ConsoleRequest, rows: list[Version], revision: int
) -> dict[str, Any]:
    """Return the URLs of the changes before and after `revision`, for the hotkeys `[` and `]`."""
    index = next((n for n, row in enumerate(rows) if row.revision == revision), None)
    if index is None:
        return {}

    def change_url(row: Version | None) -> str | None:
        if row is None or not row.older:
            return None
        position = {"at": request.GET["at"]} if "at" in request.GET else {}
        url = key_url(request.cluster, name, "key_history", a=row.older, b=row.revision, **position)
        return f"{url}#compare"

    return {
        "earlier_url": change_url(rows[index + 1] if index + 1 < len(rows) else None),
        "later_url": change_url(rows[index - 1] if index else None),
    }


def _comparison(request: ConsoleRequest, name: bytes, a: int, b: int) -> dict[str, Any]:
    """Compare the key's values at two revisions, the older one first."""
    old, new = sorted((a, b))
    before, _ = request.reader.version(name, old)
    after, _ = request.reader.version(name, new)
    old_value = before.value if before else None
    new_value = after.value if after else None
    return {
        "old": old,
        "new": new,
        "before": before,
        "after": after,
        "diff": without_limit(compare_bytes, old_value, new_value),
    }
