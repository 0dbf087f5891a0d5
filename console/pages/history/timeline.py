"""The timeline of a range: one row for each request, with filters for author and time."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from django.utils.timezone import now

from console.audit_log import etcdctl_for
from console.cluster_api import Compacted, Reader
from console.cluster_api.timeline import windows
from console.domain.byte_text import show
from console.domain.history.changes import describe
from console.domain.history.timeline import TimelineEntry
from console.domain.history.versions import window
from console.domain.values import diff
from console.models import Cluster
from console.monitoring.authors import Change, changes_of
from console.monitoring.time_lookup import revision_bounds
from console.web.access import ConsoleRequest
from console.web.key_urls import BadAddress, number_of, page_url, query_url
from console.web.revision_field import time_of
from kvserver.client.key_ranges import KeyRange, after

ROWS_MAX = 40
LINES_SHOWN = 4
DIFF_BYTES_MAX = 4 * 1024
FILTERS = ("prefix", "author", "since", "until")
PERIODS = (
    ("", "All"),
    ("1 hour ago", "1 hour"),
    ("24 hours ago", "24 hours"),
    ("7 days ago", "7 days"),
)


@dataclass(frozen=True, slots=True)
class Row:
    """An entry with its time and author. `restore_url` leads to the preview that undoes it."""

    entry: TimelineEntry
    change: Change
    restore_url: str
    lines: Sequence[diff.Row] = ()


def _changed_lines(reader: Reader, entry: TimelineEntry) -> list[diff.Row]:
    """The first changed lines, if one value was written."""
    event = entry.sample[0]
    if entry.count > 1 or event.is_delete or event.size_bytes > DIFF_BYTES_MAX:
        return []
    if event.kind == "put":
        try:
            event = replace(event, prev=reader.key(event.key, event.revision - 1)[0])
        except Compacted:
            return []
    found = describe(event, DIFF_BYTES_MAX)
    changed = [row for row in found.rows if row.kind in {"add", "del"}] if found else []
    if len(changed) > LINES_SHOWN:
        return [*changed[:LINES_SHOWN], diff.Row("gap", f"{len(changed) - LINES_SHOWN} more")]
    return changed


def rows_of(cluster: Cluster, entries: Iterable[TimelineEntry], **options: object) -> list[Row]:
    """Look up the authors of entries. `options` are parameters of `restore_url`."""
    entries = list(entries)
    changes = changes_of(cluster, (entry.sample[0] for entry in entries))
    path = page_url(cluster, "restore_previous")
    return [
        Row(
            entry,
            changes[entry.revision],
            query_url(
                path,
                revision=entry.revision,
                start=show(entry.first),
                end=show(after(entry.last)),
                **options,
            ),
        )
        for entry in entries
    ]


def timeline(request: ConsoleRequest, keys: KeyRange, position: int) -> dict[str, Any]:
    """Return the template context with the rows up to revision `position` (0: the newest)."""
    filters = {name: request.GET[name] for name in FILTERS if request.GET.get(name)}
    newest, compacted = request.reader.retained(keys)
    since, until = (_bounds(request, name, newest) for name in ("since", "until"))
    first = max(since.first if since else 0, compacted + 1, 2)
    last = min(until.last if until else newest, position or newest, newest)
    author = filters.get("author", "").strip().casefold()
    rows: list[Row] = []
    authors: set[str] = set()
    searched_from = last + 1
    for part in windows(request.reader, keys, first=first, last=last):
        found = rows_of(request.cluster, part.entries if author else part.entries[: ROWS_MAX + 1])
        authors.update(row.change.author for row in found)
        rows += [row for row in found if not author or row.change.author.casefold() == author]
        searched_from = part.start
        if len(rows) >= ROWS_MAX:
            del rows[ROWS_MAX:]
            searched_from = rows[-1].entry.revision
            break
    has_more = searched_from > first
    return {
        "rows": [replace(row, lines=_changed_lines(request.reader, row.entry)) for row in rows],
        "authors": sorted(authors - {""}),
        "has_unknown_authors": "" in authors,
        "is_approximate": any(bounds and not bounds.is_exact for bounds in (since, until)),
        "is_filtered": bool(filters.keys() - {"prefix"}),
        "is_cut_short": has_more and len(rows) < ROWS_MAX,
        "is_compacted": compacted and first == compacted + 1,
        "searched_from": searched_from,
        "window": window(compacted, newest),
        "periods": [
            (label, query_url(request.path, **_with_period(filters, text)), text)
            for text, label in PERIODS
        ],
        "earlier_url": query_url(request.path, **filters, at=searched_from - 1) if has_more else "",
        "newest_url": query_url(request.path, **filters) if position else "",
        "command": etcdctl_for(request.cluster).watch(keys, min(searched_from, newest)),
    }


def _with_period(filters: dict[str, str], since: str) -> dict[str, str]:
    return {name: text for name, text in (filters | {"since": since, "until": ""}).items() if text}


@dataclass(frozen=True, slots=True)
class Bounds:
    """A filter as revisions: `first` is the first one that may be after it, `last` the last one
    that may be before it."""

    first: int
    last: int
    is_exact: bool = True


class BadFilter(BadAddress):
    """The text in the form field `name` is neither a revision nor a time."""

    def __init__(self, name: str, message: str) -> None:
        super().__init__(message)
        self.name = name


def _bounds(request: ConsoleRequest, name: str, newest: int) -> Bounds | None:
    text = request.GET.get(name, "").strip()
    if not text:
        return None
    try:
        at = time_of(text, is_since=name == "since")
        if at is None:
            return Bounds(number_of(text), number_of(text))
    except BadAddress as error:
        raise BadFilter(name, str(error)) from None
    lowest, highest = revision_bounds(request.cluster, at, newest) if at < now() else (newest,) * 2
    return Bounds(lowest + 1, highest, lowest == highest)
