"""The history of a key range: recent changes, deleted keys, and the changes of one revision."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice
from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import etcdctl_for
from console.cluster_api import ClusterError, Denied
from console.cluster_api.recent_changes import grouped, recent_changes
from console.domain.byte_text import show
from console.domain.history.changes import describe
from console.domain.history.versions import window
from console.domain.paging import EVERYTHING
from console.domain.records import Event
from console.domain.roles import Role
from console.domain.values.diff import Diff, Row
from console.monitoring.authors import changes_of
from console.monitoring.sampler import sampler
from console.web.access import ConsoleRequest, allow
from console.web.errors import attempt, cluster_error, plain
from console.web.key_urls import BadAddress, bytes_of, number_of, query_url
from console.web.layout import page_context
from kvserver.client.key_ranges import KeyRange, prefix_range

DELETED_KEYS_MAX = 500
DIFFS_MAX = 50
LINES_SHOWN = 6
DIFF_BYTES_MAX = 64 * 1024


@allow(Role.VIEWER)
def history(request: ConsoleRequest) -> HttpResponse:
    shows = "deleted" if request.GET.get("show") == "deleted" else "changes"
    page: dict[str, Any] = {
        **page_context("history"),
        "prefix_text": request.GET.get("prefix", ""),
        "shows": shows,
        "tabs": [("changes", "Changes"), ("deleted", "Deleted keys")],
    }
    try:
        prefix = bytes_of(page["prefix_text"])
        position = number_of(request.GET.get("at", ""))
    except BadAddress as error:
        return render(request, "history/range.html", {**page, "bad_prefix": error}, status=400)
    keys = prefix_range(prefix)
    page |= {"prefix": prefix, "range": keys, "folder": prefix[: prefix.rfind(b"/") + 1]}
    read = _deleted if shows == "deleted" else _changes
    try:
        sampler.check_quorum(request.cluster)
        context = read(request, keys, position)
    except Denied as error:
        return render(request, "history/range.html", {**page, "denied": error}, status=403)
    except ClusterError as error:
        operation = f"Reading the history of the keys {show(prefix)}"
        more = {k: page[k] for k in ("section", "crumbs")}
        return cluster_error(request, error, operation, **more)
    return render(request, "history/range.html", page | context)


def _changes(request: ConsoleRequest, keys: KeyRange, position: int) -> dict[str, Any]:
    """Return the template context with the changes up to revision `position` (0: the newest)."""
    newest, compacted = request.reader.retained(keys)
    until = min(position or newest, newest)
    recent = recent_changes(request.reader, keys, compacted=compacted, until=until)
    groups = grouped(recent)
    revisions = [event.revision for event in recent.events]
    revisions += [group.revision for group in groups]
    return {
        "groups": groups,
        "diffs": _diffs(recent.events),
        "changes_count": len(recent.events),
        "changes": changes_of(request.cluster, revisions),
        "older_count": len(recent.older),
        "window": window(compacted, newest, revisions),
        "earlier_url": _page_url(request, at=recent.start - 1)
        if compacted + 1 < recent.start <= until
        else None,
        "newest_url": _page_url(request) if until < newest else None,
        "command": etcdctl_for(request.cluster).watch(keys, recent.start),
    }


def _diffs(events: Iterable[Event]) -> dict[int, dict[bytes, ChangedLines]]:
    """Return the changed lines of the newest events' values, by revision and key."""
    diffs: defaultdict[int, dict[bytes, ChangedLines]] = defaultdict(dict)
    for event in islice(events, DIFFS_MAX):
        diff = describe(event, DIFF_BYTES_MAX)
        if diff is not None:
            changed = [row for row in diff.rows if row.kind in {"add", "del"}]
            diffs[event.revision][event.key] = ChangedLines(
                tuple(changed[:LINES_SHOWN]), max(0, len(changed) - LINES_SHOWN)
            )
    return diffs


@dataclass(frozen=True, slots=True)
class ChangedLines:
    """The first changed lines of a value. `more` is the number of omitted lines."""

    rows: tuple[Row, ...]
    more: int


@dataclass(frozen=True, slots=True)
class DeletedKey:
    """A key that was deleted and has not been created again. `last` is a revision at which it
    existed."""

    key: bytes
    deleted_at: int
    size_bytes: int | None

    @property
    def last(self) -> int:
        return self.deleted_at - 1


def _deleted(request: ConsoleRequest, keys: KeyRange, position: int) -> dict[str, Any]:
    """Return the template context that lists the keys deleted since the last compaction.

    If an earlier request ran out of time, `position` is the revision at which to continue."""
    newest = request.reader.newest_revision(keys)
    scan = request.reader.scan(keys, start=max(1, position), until=newest)
    deleted: dict[bytes, DeletedKey] = {}
    dropped = 0
    for event in scan:
        deleted.pop(event.key, None)
        if event.is_delete:
            size = event.prev.size_bytes if event.prev else None
            deleted[event.key] = DeletedKey(event.key, event.revision, size)
        if len(deleted) > DELETED_KEYS_MAX:
            del deleted[next(iter(deleted))]
            dropped += 1
    covered = scan.covered()
    compacted = covered.compacted or request.reader.compacted(keys, newest)
    rows = list(deleted.values())[::-1]
    has_more = not covered.is_complete and covered.read_to >= covered.first
    return {
        "history": covered,
        "gone": rows,
        "changes": changes_of(request.cluster, (row.deleted_at for row in rows)),
        "dropped": dropped,
        "window": window(compacted, newest, (row.deleted_at for row in rows)),
        "continue_url": _page_url(request, at=covered.read_to + 1) if has_more else None,
        "command": etcdctl_for(request.cluster).watch(keys, covered.first),
    }


def _page_url(request: ConsoleRequest, **more: object) -> str:
    params = {name: request.GET[name] for name in ("prefix", "show") if request.GET.get(name)}
    return query_url(request.path, **params, **more)


@dataclass(frozen=True, slots=True)
class Change:
    """An event and its diff. `diff` is None if it would be too long for the page."""

    event: Event
    diff: Diff | None


@allow(Role.VIEWER)
def revision(request: ConsoleRequest, revision: int) -> HttpResponse:
    """Show all changes of one revision."""
    page: dict[str, Any] = {
        **page_context("history", f"Revision {revision}"),
        "revision": revision,
    }
    if not 0 < revision < 2**63:
        return plain(request, "This is no revision", "Revisions are numbered from 1.", 400)
    with attempt(f"Reading revision {revision}", **page):
        newest, compacted = request.reader.retained(EVERYTHING)
        is_retained = compacted < revision <= newest
        found = (
            request.reader.history(EVERYTHING, start=revision, until=revision)
            if is_retained
            else None
        )
    context = {
        **page,
        "window": window(compacted, newest, (revision,)),
        "changes": _with_diffs(found.events) if found else [],
        "history": found,
        "is_future": revision > newest,
        "is_compacted": revision <= compacted,
        "command": etcdctl_for(request.cluster).watch(EVERYTHING, revision),
    }
    status = 200 if is_retained else 410 if revision <= compacted else 404
    return render(request, "history/revision.html", context, status=status)


def _with_diffs(events: tuple[Event, ...]) -> list[Change]:
    return [
        Change(event, describe(event, DIFF_BYTES_MAX) if number < DIFFS_MAX else None)
        for number, event in enumerate(events)
    ]
