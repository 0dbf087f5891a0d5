"""The history of a range: what changed, block by block; keys that are gone; one revision whole."""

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
        tried = f"Reading the history of the keys {show(prefix)}"
        more = {k: page[k] for k in ("section", "crumbs")}
        return cluster_error(request, error, tried, **more)
    return render(request, "history/range.html", page | context)


def _changes(request: ConsoleRequest, keys: KeyRange, position: int) -> dict[str, Any]:
    """The changes up to `position`, 0 for the newest, by key."""
    newest, compacted = request.reader.retained(keys)
    until = min(position or newest, newest)
    found = recent_changes(request.reader, keys, compacted=compacted, until=until)
    groups = grouped(found)
    revisions = [event.revision for event in found.events]
    revisions += [group.revision for group in groups]
    return {
        "groups": groups,
        "diffs": _diffs(found.events),
        "changes_count": len(found.events),
        "changes": changes_of(request.cluster, revisions),
        "older_count": len(found.older),
        "window": window(compacted, newest, revisions),
        "earlier_url": _here(request, at=found.start - 1)
        if compacted + 1 < found.start <= until
        else None,
        "newest_url": _here(request) if until < newest else None,
        "command": etcdctl_for(request.cluster).watch(keys, found.start),
    }


def _diffs(events: Iterable[Event]) -> dict[int, dict[bytes, Lines]]:
    """The changed lines in the newest events, by revision and key."""
    found: defaultdict[int, dict[bytes, Lines]] = defaultdict(dict)
    for event in islice(events, DIFFS_MAX):
        diff = describe(event, DIFF_BYTES_MAX)
        if diff is not None:
            changed = [row for row in diff.rows if row.kind in {"add", "del"}]
            found[event.revision][event.key] = Lines(
                tuple(changed[:LINES_SHOWN]), max(0, len(changed) - LINES_SHOWN)
            )
    return found


@dataclass(frozen=True, slots=True)
class Lines:
    """Changed lines of a value; `more` were left out."""

    rows: tuple[Row, ...]
    more: int


@dataclass(frozen=True, slots=True)
class Gone:
    """A key that was deleted and has not been created again. `last` is a revision at which it
    existed."""

    key: bytes
    deleted_at: int
    size_bytes: int | None

    @property
    def last(self) -> int:
        return self.deleted_at - 1


def _deleted(request: ConsoleRequest, keys: KeyRange, position: int) -> dict[str, Any]:
    """Keys deleted within the window, read from `position` on when a reading ran out of time."""
    newest = request.reader.newest_revision(keys)
    scan = request.reader.scan(keys, start=max(1, position), until=newest)
    gone: dict[bytes, Gone] = {}
    dropped = 0
    for event in scan:
        gone.pop(event.key, None)
        if event.is_delete:
            size = event.prev.size_bytes if event.prev else None
            gone[event.key] = Gone(event.key, event.revision, size)
        if len(gone) > DELETED_KEYS_MAX:
            del gone[next(iter(gone))]
            dropped += 1
    covered = scan.covered()
    compacted = covered.compacted or request.reader.compacted(keys, newest)
    rows = list(gone.values())[::-1]
    more = not covered.is_complete and covered.read_to >= covered.first
    return {
        "history": covered,
        "gone": rows,
        "changes": changes_of(request.cluster, (row.deleted_at for row in rows)),
        "dropped": dropped,
        "window": window(compacted, newest, (row.deleted_at for row in rows)),
        "continue_url": _here(request, at=covered.read_to + 1) if more else None,
        "command": etcdctl_for(request.cluster).watch(keys, covered.first),
    }


def _here(request: ConsoleRequest, **more: object) -> str:
    kept = {name: request.GET[name] for name in ("prefix", "show") if request.GET.get(name)}
    return query_url(request.path, **kept, **more)


@dataclass(frozen=True, slots=True)
class Change:
    """A key before and after a revision. There is no diff if it would be too long for the page."""

    event: Event
    diff: Diff | None


@allow(Role.VIEWER)
def revision(request: ConsoleRequest, revision: int) -> HttpResponse:
    """All changes of one revision."""
    page: dict[str, Any] = {
        **page_context("history", f"Revision {revision}"),
        "revision": revision,
    }
    if not 0 < revision < 2**63:
        return plain(request, "This is no revision", "Revisions are numbered from 1.", 400)
    with attempt(f"Reading revision {revision}", **page):
        newest, compacted = request.reader.retained(EVERYTHING)
        is_there = compacted < revision <= newest
        found = (
            request.reader.history(EVERYTHING, start=revision, until=revision) if is_there else None
        )
    context = {
        **page,
        "window": window(compacted, newest, (revision,)),
        "changes": _described(found.events) if found else [],
        "history": found,
        "is_future": revision > newest,
        "is_compacted": revision <= compacted,
        "command": etcdctl_for(request.cluster).watch(EVERYTHING, revision),
    }
    status = 200 if is_there else 410 if revision <= compacted else 404
    return render(request, "history/revision.html", context, status=status)


def _described(events: tuple[Event, ...]) -> list[Change]:
    return [
        Change(event, describe(event, DIFF_BYTES_MAX) if number < DIFFS_MAX else None)
        for number, event in enumerate(events)
    ]
