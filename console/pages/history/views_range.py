"""The history of a key range: recent changes, deleted keys, and the changes of one revision."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import etcdctl_for
from console.cluster_api import ClusterError, Denied
from console.domain.byte_text import show
from console.domain.history.changes import describe, is_unchanged
from console.domain.history.timeline import TimelineEntry, entries_of
from console.domain.history.versions import window
from console.domain.paging import EVERYTHING
from console.domain.records import Event
from console.domain.roles import Role
from console.domain.values.diff import Diff
from console.domain.values.page_budget import until_spent
from console.monitoring.authors import AuthorFilter, changes_of
from console.monitoring.sampler import sampler
from console.pages.history.backup_link import backup_url
from console.pages.history.forms import HistoryForm
from console.pages.history.older import older_search, query_pairs, wants_older_history
from console.pages.history.timeline import (
    FIRST_WRITE_REVISION,
    Search,
    change_counts,
    filter_context,
    timeline,
)
from console.web.access import ConsoleRequest, allow
from console.web.change_rows import rows_of, unknown_authors, with_reasons
from console.web.errors import attempt, cluster_error, plain
from console.web.key_urls import number_of, pairs_url
from console.web.layout import page_context

DELETED_KEYS_MAX = 500
KEYS_PER_READ = 50
DELETIONS_SHOWN = 5


@allow(Role.VIEWER, own_ranges=True)
def history(request: ConsoleRequest) -> HttpResponse:
    shows = "deleted" if request.GET.get("show") == "deleted" else "changes"
    form = HistoryForm(request)
    page: dict[str, Any] = {
        **page_context("history"),
        **filter_context(request),
        "form": form,
        "shows": shows,
        "tabs": [("changes", "Changes"), ("deleted", "Deleted keys")],
    }
    if not form.is_valid():
        return render(request, "history/range.html", page, status=400)
    prefix = form.cleaned_data["prefix"]
    key = form.cleaned_data["key"]
    page |= {"prefix": prefix, "only_key": key, "range": form.keys}
    if request.htmx.target == "last-deletions":
        return _last_deletions(request, form)
    if request.GET.get("show") == "counts":
        return _counts(request, form)
    read = _deleted_keys_context if shows == "deleted" else timeline
    try:
        sampler.check_quorum(request.cluster)
        context = read(request, form)
    except Denied as error:
        return render(request, "history/range.html", {**page, "denied": error}, status=403)
    except ClusterError as error:
        operation = f"Reading the history of the keys {show(key or prefix)}"
        error_context = {name: page[name] for name in ("section", "crumbs")}
        return cluster_error(request, error, operation, **error_context)
    return render(request, "history/range.html", page | context)


def _counts(request: ConsoleRequest, form: HistoryForm) -> HttpResponse:
    """Render the list next to the log. An error is shown inside it, so that the log stays."""
    try:
        context = change_counts(request, form)
    except ClusterError as error:
        context = {"error": error}
    return render(request, "history/_counts.html", context)


def _last_deletions(request: ConsoleRequest, form: HistoryForm) -> HttpResponse:
    """Render the offer to restore the keys of an empty folder: its last deletions, and links to the
    rest unless one deletion is known to be all."""
    entries: list[TimelineEntry] = []
    has_searched_all = False
    with suppress(ClusterError):
        search = Search(request, form)
        batch = next(filter(None, search.batches()), [])
        entries = [entry for entry in batch if entry.deletions]
        # Compacted revisions can hide more deletions. But if none was found, nothing suggests that
        # the folder ever existed.
        has_searched_all = search.unread < FIRST_WRITE_REVISION if entries else not search.has_more
    context = {
        "prefix": form.cleaned_data["prefix"],
        "range": form.keys,
        "deletions": rows_of(request.cluster, entries[:DELETIONS_SHOWN], only_deleted="on"),
        "has_more": len(entries) > DELETIONS_SHOWN,
        "has_searched_all": has_searched_all,
    }
    return render(request, "history/_emptied_folder.html", context)


def _deleted_keys_context(request: ConsoleRequest, form: HistoryForm) -> dict[str, Any]:
    """Return the template context that lists one page of deleted keys."""
    search = Search(request, form)
    deleted: dict[bytes, Event] = {}
    entries: list[TimelineEntry] = []
    change_filter = form.change_filter
    by_author = AuthorFilter(request.cluster, change_filter.author)
    batches = search.batches(lambda event: change_filter.shows(event.key))
    for entry in chain.from_iterable(map(by_author.select, batches)):
        if len(deleted) >= DELETED_KEYS_MAX:
            search.unread = entry.revision
            break
        if entry.deletions:
            entries.append(entry)
        for event in entry.deletions:
            deleted.setdefault(event.key, event)
    names = list(deleted)
    for start in range(0, len(names), KEYS_PER_READ):
        current = request.reader.keys_at(names[start : start + KEYS_PER_READ], search.newest)
        for recreated in filter(None, current):
            del deleted[recreated.key]
    counts = Counter(event.revision for event in deleted.values())
    # An entry keeps only its revision's first deletions. Only its banner leads to the other keys.
    large = [entry for entry in entries if entry.unkept_deletions]
    bulk = [entry for entry in entries if counts[entry.revision] > 1 and not entry.unkept_deletions]
    banners = bulk[:DELETIONS_SHOWN] + large
    return search.context(has_found=bool(deleted or large)) | {
        "gone": list(deleted.values()),
        "deletions": rows_of(request.cluster, banners, change_filter, only_deleted="on"),
        "more_deletions": len(bulk[DELETIONS_SHOWN:]),
        "changes": changes_of(request.cluster, deleted.values()),
        "unchecked": sum(entry.unkept_deletions for entry in large),
        "by_author": by_author,
    }


@dataclass(frozen=True, slots=True)
class Change:
    """An event and its diff. `diff` is None if a value is too large."""

    event: Event
    diff: Diff | None


@allow(Role.VIEWER, own_ranges=True)
def revision(request: ConsoleRequest, revision: int) -> HttpResponse:
    """Show the changes of one revision, from the position in the URL parameter `start` on."""
    page: dict[str, Any] = {
        **page_context("history", f"Revision {revision}"),
        "revision": revision,
    }
    if not 0 < revision < 2**63:
        return plain(request, "Invalid revision", "Revisions start at 1.", 400)
    with attempt(f"Reading revision {revision}", **page):
        newest, compacted = request.reader.retained(EVERYTHING)
        is_retained = compacted < revision <= newest
        replayed = None
        if is_retained and (
            wants_older_history(request)
            or revision >= request.reader.recent_start(newest, compacted)
        ):
            replayed = request.reader.history(EVERYTHING, start=revision, until=revision)
        elif is_retained:
            page["older"] = older_search(request, revision, newest, compacted, has_found=False)
        entries = list(entries_of(replayed.events)) if replayed else []
        if replayed and replayed.left_out:
            # `replayed` has only some of the events, but the summary row must count them all.
            entries = list(entries_of(request.reader.events_at(EVERYTHING, revision)))
    rows = with_reasons(request.cluster, rows_of(request.cluster, entries))
    context = {
        **page,
        "row": next(iter(rows), None),
        "unknown_authors": unknown_authors(rows),
        "backup_url": backup_url(request, revision, []) if revision <= compacted else "",
        "window": window(compacted, newest, (revision,)),
        **_changes_context(request, replayed.events if replayed else ()),
        "history": replayed,
        "is_future": revision > newest,
        "is_compacted": revision <= compacted,
        "command": etcdctl_for(request.cluster).watch(EVERYTHING, revision),
    }
    if is_retained:
        status = 200
    elif revision <= compacted:
        status = 410
    else:
        status = 404
    return render(request, "history/revision.html", context, status=status)


def _changes_context(request: ConsoleRequest, events: tuple[Event, ...]) -> dict[str, Any]:
    """Return the changes that fit on the page, and the link to the others."""
    start = min(number_of(request.GET.get("start", "")), max(0, len(events) - 1))
    listed = sorted(events, key=is_unchanged)[start:]
    changes = [Change(event, describe(event)) for event in until_spent(listed)]
    following = [*query_pairs(request, "start"), ("start", str(start + len(changes)))]
    has_more = len(changes) < len(listed)
    return {"changes": changes, "next_url": pairs_url(request.path, following) if has_more else ""}
