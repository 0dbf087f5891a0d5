"""Builds the History page's list of changes in a key range, filtered by author, time and key."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from django.utils.timezone import now

from console.audit_log import etcdctl_for
from console.cluster_api.timeline import count_changes, windows
from console.domain.history.counts import ENTRIES_MAX, ChangeCount, by_folder
from console.domain.history.timeline import TimelineEntry
from console.domain.history.versions import window
from console.domain.records import Event
from console.domain.transfer.prefixes import common_folder
from console.monitoring.authors import AuthorFilter, changes_of
from console.monitoring.time_lookup import revision_bounds
from console.pages.history.backup_link import backup_url
from console.pages.history.forms import HistoryForm
from console.pages.history.older import older_search, query_pairs, replay_from
from console.web.access import ConsoleRequest
from console.web.change_filter import active_filters, filter_url
from console.web.change_rows import read_page, unknown_authors, with_reasons
from console.web.key_urls import pairs_url
from kvserver.admin.history.replay_limit import REVISION_LIMITS

FIRST_WRITE_REVISION = 2
COUNTED_REVISIONS_MAX = 20_000
COUNTS_LISTED_MAX = 200
PERIODS = (
    ("", "All"),
    ("1 hour ago", "1 hour"),
    ("24 hours ago", "24 hours"),
    ("7 days ago", "7 days"),
)


def timeline(request: ConsoleRequest, form: HistoryForm) -> dict[str, Any]:
    """Return the template context with one page of rows."""
    change_filter = form.change_filter
    search = Search(request, form)
    batches = search.batches(lambda event: change_filter.shows(event.key))
    by_author = AuthorFilter(request.cluster, change_filter.author)
    rows, next_page_revision = read_page(request.reader, batches, change_filter, by_author)
    if next_page_revision:
        search.unread = next_page_revision
    rows = with_reasons(request.cluster, rows)
    authors = {row.change.author for row in rows}
    return {
        **search.context(has_found=bool(rows)),
        "rows": rows,
        "by_author": by_author,
        "authors": sorted(authors - {""}),
        "unknown_authors": unknown_authors(rows),
    }


def filter_context(request: ConsoleRequest) -> dict[str, Any]:
    """Return the template context of the filters, which both tabs share."""
    address = query_pairs(request, "at", "older")
    filters = query_pairs(request, "show", "at", "older")
    params_without_period = query_pairs(request, "since", "until", "at", "older")
    return {
        "active_filters": active_filters(request.path, address, filters),
        "filter_url": filter_url(request.path, filters),
        "periods": [
            (label, pairs_url(request.path, [*params_without_period, ("since", text)]), text)
            for text, label in PERIODS
        ],
    }


def change_counts(request: ConsoleRequest, form: HistoryForm) -> dict[str, Any]:
    """Return the context of history/_counts.html, which says where the recent changes are."""
    change_filter = form.change_filter
    search = Search(request, form)
    counts, span = search.count()
    earlier = [*query_pairs(request, "show", "until"), ("until", str(span.start - 1))]
    entries = by_folder([count for count in counts if change_filter.shows(count.path)])
    listed = entries[:COUNTS_LISTED_MAX]
    times = changes_of(request.cluster, [span.start, *(entry.last_revision for entry in listed)])
    timed = [(entry, times[entry.last_revision]) for entry in listed]
    folder = common_folder(*(entry.path for entry in entries)) if entries else b""
    return {
        "counts": timed[:ENTRIES_MAX],
        "more_counts": timed[ENTRIES_MAX:],
        "unlisted": len(entries) - len(listed),
        "folder": b"" if folder == b"/" else folder,
        "span": span,
        "is_empty": search.is_empty,
        "earlier_url": pairs_url(request.path, earlier)
        if span.start > search.first_counted
        else "",
        "span_start": times[span.start],
        "filter_url": filter_url(request.path, query_pairs(request, "show")),
        "only_url": filter_url(request.path, query_pairs(request, "show", "prefix")),
    }


class Search:
    """Reads the history that a valid `form` asks for, newest first, for one request. Raises
    `ClusterError` if a read fails."""

    def __init__(self, request: ConsoleRequest, form: HistoryForm) -> None:
        self._request = request
        self._keys = form.keys
        self._position = position = form.cleaned_data["at"]
        newest, compacted = request.reader.retained(form.keys)
        since = _bounds(request, form.cleaned_data["since"], newest)
        until = _bounds(request, form.cleaned_data["until"], newest)
        self.newest = newest
        self._compacted = compacted
        self._is_approximate = any(bounds and not bounds.is_exact for bounds in (since, until))
        self._first = max(since.first if since else 0, compacted + 1, FIRST_WRITE_REVISION)
        self._recent_start = request.reader.recent_start(newest, compacted)
        """The oldest revision that can be read without delaying the cluster's writes."""
        self._last = min(until.last if until else newest, position or newest, newest)
        self._size = form.cleaned_data["older"]
        """How many revisions the next batch covers; 0 for the default."""
        self.unread = self._last
        """The revision at which the next page begins."""

    def batches(self, shows: Callable[[Event], bool] = bool) -> Iterator[list[TimelineEntry]]:
        """Yield the entries for the events that `shows` accepts, newest first."""
        oldest = replay_from(self._request, self._recent_start, self.newest, self._last)
        first = max(self._first, oldest)
        reader = self._request.reader
        for part in windows(
            reader, self._keys, first=first, last=self._last, size=self._size, shows=shows
        ):
            self.unread = part.start - 1
            self._size = part.next_size
            yield part.entries

    @property
    def is_empty(self) -> bool:
        """Whether the period has no revisions, as in a new or just compacted cluster."""
        return self._last < self._first

    @property
    def has_more(self) -> bool:
        """Whether the period has revisions that are still stored, but haven't been read."""
        return self.unread >= self._first

    @property
    def first_counted(self) -> int:
        """The oldest revision that `count` may include."""
        return max(self._first, self._recent_start)

    def count(self) -> tuple[list[ChangeCount], range]:
        """Count the recent changes of each key. Also return the revisions that were counted."""
        last = self._last
        first = max(self.first_counted, last - COUNTED_REVISIONS_MAX + 1)
        counts, oldest = count_changes(self._request.reader, self._keys, first=first, last=last)
        return counts, range(oldest, last + 1)

    def context(self, *, has_found: bool) -> dict[str, Any]:
        """Return the template context that says what was searched, and how to continue. `has_found`
        is whether this request has found any change to show."""
        request = self._request
        newest = self.newest
        compacted = self._compacted
        address = query_pairs(request, "at", "older")
        has_more = self.has_more
        context: dict[str, Any] = {
            "is_approximate": self._is_approximate,
            "has_more": has_more,
            "is_compacted": compacted and self._first == compacted + 1,
            "searched": (self.unread + 1, self._last) if self.unread < self._last else None,
            "window": window(compacted, newest),
            "newest_url": pairs_url(request.path, address) if self._position else "",
            "command": etcdctl_for(request.cluster).watch(self._keys, min(self.unread + 1, newest)),
        }
        if context["is_compacted"] and not has_more:
            filters = query_pairs(request, "at", "older", "show")
            context["backup_url"] = backup_url(request, compacted, filters)
        continues_automatically = not has_found and not request.reader.replay_delays_writes()
        if has_more and self.unread >= self._recent_start and not continues_automatically:
            context["earlier_url"] = pairs_url(request.path, [*address, ("at", str(self.unread))])
        elif has_more:
            # The number of recent revisions is normally one of the fixed limits. Any other number
            # suggests that large changes have reduced it (replay_limit.py).
            recent_count = newest - self._recent_start + 1
            is_shortened = recent_count not in REVISION_LIMITS
            context["stops_at_large_change"] = (
                is_shortened and self.unread == self._recent_start - 1
            )
            context["older"] = older_search(
                request, self.unread, newest, compacted, has_found=has_found, size=self._size
            )
        return context


@dataclass(frozen=True, slots=True)
class Bounds:
    """A time from the filter, converted to revisions.

    `first` is the first revision that may have been written after that time, and `last` is the last
    revision that may have been written before it."""

    first: int
    last: int
    is_exact: bool = True


def _bounds(request: ConsoleRequest, at: int | datetime | None, newest: int) -> Bounds | None:
    if at is None:
        return None
    if isinstance(at, int):
        return Bounds(at, at)
    if at >= now():
        return Bounds(newest + 1, newest)
    health = request.reader.health()
    lowest, highest, is_disputed = revision_bounds(request.cluster, health, at, newest)
    return Bounds(lowest + 1, highest, lowest == highest and not is_disputed)
