"""History's continuation in the continuous backup: the list of changes, one revision, and the
restore of what a revision replaced.

A backup has all keys, so these pages follow the access rule of snapshots, and not the permissions
of the person's etcd user (web/visibility.py)."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import wraps
from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import note
from console.backups import backup_changes, continuous_backup
from console.backups.backup_changes import StoredRevision, Timeline, Versions
from console.cluster_api.authors import RecordedAuthor
from console.cluster_api.read_slots import read_slot
from console.domain.byte_text import show
from console.domain.history.changes import describe
from console.domain.history.timeline import SAMPLE_EVENTS
from console.domain.roles import Role
from console.domain.transfer.differences import BadPlan
from console.domain.transfer.prefixes import common_folder
from console.domain.values.diff import compare_bytes
from console.domain.values.page_budget import until_spent
from console.jobs.transfer.plan import PlanFacts
from console.models import Job
from console.monitoring.authors import Change
from console.pages.history.forms import HistoryForm
from console.pages.history.older import OlderSearch, query_pairs
from console.pages.history.timeline import filter_context
from console.pages.transfer.views_preview import open_preview
from console.web.access import ConsoleRequest, allow
from console.web.change_rows import PAGE_ROWS_MAX, Row, fill_page, unknown_authors
from console.web.errors import attempt, plain, sentence
from console.web.key_urls import number_of, page_url, pairs_url
from console.web.layout import page_context
from console.web.long_work import without_limit
from kvserver.admin.imports.key_files import encode_entry
from kvserver.backup import CREATE, DELETE, FIRST_WRITE_REVISION, Entry, NotRestorable, Times
from kvserver.errors import BackupError

SEARCH_SECONDS = 0.15
"""After this CPU time, a request stops searching and links to the rest."""
TITLE = "From the backup"

View = Callable[[ConsoleRequest], HttpResponse]


def _explaining_errors(view: View) -> View:
    @wraps(view)
    def explaining(request: ConsoleRequest) -> HttpResponse:
        try:
            with continuous_backup.local_times():
                return view(request)
        except NotRestorable as error:
            return plain(request, "Not in the backup", sentence(error), 404)
        except BadPlan as error:
            return plain(request, "These keys can't be restored", sentence(error), 400)
        except (BackupError, OSError) as error:
            return plain(request, "The backup can't be read", sentence(error), 503)

    return explaining


@allow(Role.OPERATOR, all_keys=True)
@_explaining_errors
def backup_history(request: ConsoleRequest) -> HttpResponse:
    form = HistoryForm(request)
    page = page_context("history", TITLE) | filter_context(request) | {"form": form}
    page["hidden"] = [pair for pair in query_pairs(request) if pair[0] == "timeline"]
    page["cluster_url"] = pairs_url(
        page_url(request.cluster, "history"), query_pairs(request, "at", "older", "timeline")
    )
    if not form.is_valid():
        return render(request, "history/backup.html", page, status=400)
    timeline = backup_changes.open_timeline(request.cluster, request.GET.get("timeline", ""))
    found = _search(timeline, form)
    shown = [entry for revision in found.revisions for entry in revision.entries[:SAMPLE_EVENTS]]
    versions = backup_changes.read_versions(timeline.log, shown, is_list=True)
    rows = [_row(request, timeline, revision, versions) for revision in found.revisions]
    entries, next_revision = fill_page((row.entry for row in rows), form.change_filter)
    shown_revisions = {entry.revision for entry in entries}
    rows = [row for row in rows if row.entry.revision in shown_revisions]
    found.unread = next_revision or found.unread
    context = {
        "timeline": timeline,
        "only_key": form.cleaned_data["key"],
        "rows": rows,
        "found": found,
        "by_author": form.change_filter,
        "authors": sorted({row.change.author for row in rows} - {""}),
        "unknown_authors": unknown_authors(rows),
    }
    paging = _paging(request, timeline, found, has_rows=bool(rows))
    return render(request, "history/backup.html", page | context | paging)


@dataclass(slots=True)
class Found:
    """The result of one request's search. The next page begins at `unread`, or 0 if there is none.
    `missing` are the revisions on this page that the backup lacks, and `begins_after` is set if the
    search has reached the beginning of the backup. `ends_early` is set if the backup ends before
    the page's position, which a link from the cluster's History sets to the compact revision."""

    revisions: list[StoredRevision] = field(default_factory=list)
    missing: list[range] = field(default_factory=list)
    begins_after: int = 0
    ends_early: bool = False
    unread: int = 0


def _search(timeline: Timeline, form: HistoryForm) -> Found:
    since, until, position = (form.cleaned_data[name] for name in ("since", "until", "at"))
    ends = [end for end in (until, position) if isinstance(end, int) and end]
    first = since if isinstance(since, int) else 0
    times = Times(
        since.timestamp() if isinstance(since, datetime) else -math.inf,
        until.timestamp() if isinstance(until, datetime) else math.inf,
    )
    change_filter = form.change_filter
    spans = timeline.log.spans(
        form.keys,
        first=first,
        last=min(ends, default=None),
        times=times,
        wanted=change_filter.shows,
    )
    found = Found(ends_early=position in ends and min(ends) > timeline.log.last_revision)
    is_late = None  # listing the index doesn't count, so that every request advances
    for span in spans:
        if span.is_missing and span.revisions.start == FIRST_WRITE_REVISION:
            found.begins_after = span.revisions[-1]
        elif is_late and is_late():
            found.unread = span.revisions[-1]
            break
        elif span.is_missing:
            found.missing.append(span.revisions)
        is_late = is_late or backup_changes.timer(SEARCH_SECONDS)
        for revision in backup_changes.revisions_of(span.entries):
            if change_filter.author and not _change(revision).is_by(change_filter.author):
                continue
            if len(found.revisions) >= PAGE_ROWS_MAX:
                found.unread = revision.number
                return found
            found.revisions.append(revision)
    return found


def _paging(
    request: ConsoleRequest, timeline: Timeline, found: Found, *, has_rows: bool
) -> dict[str, Any]:
    """Return the template context that leads to the other pages. An empty page goes on by itself,
    unless it must report missing changes."""
    address = query_pairs(request, "at", "older")
    context: dict[str, Any] = {}
    if "at" in request.GET:
        context["newest_url"] = pairs_url(request.path, address)
    following = [*address, ("at", str(found.unread))]
    if found.unread and (has_rows or found.missing):
        context["earlier_url"] = pairs_url(request.path, following)
    elif found.unread:
        log = timeline.log
        length = max(1, log.last_revision - log.first_revision)
        context["older"] = OlderSearch(
            unread=found.unread,
            percent=100 * (log.last_revision - found.unread) // length,
            fields=following,
            cancel_url=pairs_url(request.path, [*following, ("older", "0")]),
            is_running=request.GET.get("older") != "0",
            next_address="",
            delays_writes=False,
        )
    elif timeline.earlier:
        filters = query_pairs(request, "at", "older", "timeline")
        context["timeline_url"] = pairs_url(
            request.path, [*filters, ("timeline", timeline.earlier)]
        )
    return context


def _change(revision: StoredRevision) -> Change:
    record = RecordedAuthor.of(revision.entries[0].author)
    return Change(record.at, record.at, record.name, record.address)


def _row(
    request: ConsoleRequest, timeline: Timeline, revision: StoredRevision, versions: Versions
) -> Row:
    """The row's links keep the filter of keys, so that they cover the keys that the row counts."""
    filters = query_pairs(
        request, "at", "older", "since", "until", "author", "revision", "timeline"
    )
    pairs = [("revision", str(revision.number)), ("timeline", timeline.name), *filters]
    summary = revision.summary(versions)
    restore_url = pairs_url(page_url(request.cluster, "backup_restore"), pairs)
    return Row(
        summary,
        _change(revision),
        pairs_url(page_url(request.cluster, "backup_revision"), pairs),
        "" if summary.verb == "created" else restore_url,
        revision.entries[0].why_unknown,
        is_from_backup=True,
    )


def _requested_revision(request: ConsoleRequest) -> tuple[Timeline, StoredRevision]:
    """Return the changes of the URL's revision that its filter shows. Raises `NotRestorable` if
    there are none. The caller may then search the whole backup for their previous versions."""
    form = HistoryForm(request)
    shows = form.checked_filter().shows
    number = number_of(request.GET.get("revision", ""))
    timeline = backup_changes.open_timeline(request.cluster, request.GET.get("timeline", ""))
    spans = timeline.log.spans(form.keys, first=number, last=number, wanted=shows)
    revisions = backup_changes.revisions_of(entry for span in spans for entry in span.entries)
    if not revisions:
        raise NotRestorable(f"the backup has no changes of these keys at revision {number}")
    read_slot.exchange_for_long_work()
    return timeline, revisions[0]


@allow(Role.OPERATOR, all_keys=True)
@_explaining_errors
def backup_revision(request: ConsoleRequest) -> HttpResponse:
    """Show the changes of one revision, from the position in the URL parameter `older` on."""
    start = number_of(request.GET.get("older", ""))
    with attempt("Reading a revision from the backup", **page_context("history")):
        timeline, revision = _requested_revision(request)
        entries = revision.entries[start : start + SAMPLE_EVENTS]
        versions = backup_changes.read_versions(timeline.log, entries, is_list=False)
        changes = [
            _compared(request, entry, versions, len(entries)) for entry in until_spent(entries)
        ]
    row = _row(request, timeline, revision, versions)
    context = page_context("history", f"Revision {revision.number} in the backup") | {
        "row": row,
        "changes": changes,
        "problems": timeline.log.problems,
        "unknown_authors": unknown_authors([row]),
    }
    if start + len(changes) < len(revision.entries):
        pairs = [*query_pairs(request, "older"), ("older", str(start + len(changes)))]
        context["next_url"] = pairs_url(request.path, pairs)
    return render(request, "history/backup_revision.html", context)


def _compared(
    request: ConsoleRequest, entry: Entry, versions: Versions, count: int
) -> dict[str, Any]:
    """Return the context of history/_change.html for one of a page's `count` changes."""
    event = versions.event(entry)
    before = event.prev.value if event.prev else None
    after = event.now.value if event.now else None
    is_read = after is not None or entry.kind == DELETE
    pairs = [*query_pairs(request, "older", "key", "prefix"), ("key", show(entry.key))]
    diff = None
    if is_read:
        diff = without_limit(compare_bytes, before, after) if count == 1 else describe(event)
    return {"event": event, "diff": diff, "url": pairs_url(request.path, pairs)}


@allow(Role.OPERATOR, all_keys=True)
@_explaining_errors
def backup_restore(request: ConsoleRequest) -> HttpResponse:
    """Preview restoring the values that one revision replaced or deleted."""
    with attempt("Comparing keys with the backup", **page_context("history")):
        timeline, revision = _requested_revision(request)
        entries = [entry for entry in revision.entries if entry.kind != CREATE]
        keys = backup_changes.replaced_keys(timeline.log, entries)
        for damage in timeline.log.problems[:1]:
            continuous_backup.note_damage(request.cluster, damage)
        if not keys:
            text = f"the backup has no values of these keys from before revision {revision.number}"
            raise NotRestorable("; ".join([text, *map(str, timeline.log.problems)]))
        folder = show(common_folder(keys[0].key, keys[-1].key))
        title = f"Restore keys from the backup to before revision {revision.number}"
        arguments = {"prefix": folder, "deletes": False, "since": revision.number}
        facts = PlanFacts(Job.Kind.RESTORE, title, "from_backup", arguments, folder)
        facts.notes = _restore_notes(revision.entries, len(entries), len(keys))
        note(request, "compare keys", title, cluster=request.cluster)
        return open_preview(request, facts, (encode_entry(key, "ndjson") for key in keys))


def _restore_notes(entries: Sequence[Entry], replaced_count: int, found_count: int) -> list[str]:
    notes = ["This also undoes any later changes of these keys."]
    if replaced_count < len(entries):
        notes.append("Keys that this revision created are kept.")
    if found_count < replaced_count:
        notes.append(
            f"The backup lacks the previous value of {replaced_count - found_count} of the keys."
        )
    return notes
