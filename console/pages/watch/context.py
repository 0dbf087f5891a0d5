"""Builds the template context of the watch page, and the HTML fragments that its WebSocket sends.

The page has three parts that change:

- The rows list the revisions, newest first.
- The chips are badges that show the state of the watch, such as "live" or "connecting".
- The counters show, for example, the number of events per second.

With `oob` in its context, a fragment is an out-of-band swap: htmx finds its place by its ID."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from django.template.loader import render_to_string
from django.urls import reverse

from console.cluster_api.feed import Connection, EventBatch, Feed
from console.cluster_api.read_slots import read_slot
from console.domain.byte_text import show
from console.domain.history.cursors import Cursor, Position, pack
from console.domain.history.timeline import entries_of
from console.domain.paging import EVERYTHING
from console.domain.transfer.prefixes import common_folder
from console.models import Cluster
from console.monitoring.authors import AuthorFilter
from console.pages.watch.scope import Scope, label
from console.web.change_filter import filter_url
from console.web.change_rows import Row, fill_page, rows_of
from console.web.key_urls import page_url, pairs_url
from kvserver.client.key_ranges import prefix_range

ROWS_MAX = 300
"""The maximum number of rows in the event list. Must equal ROWS_MAX in static/pages/watch.js."""

ROWS_HTML_BYTES_MAX = 768 * 1024
"""The size limit for one message's rows. It leaves room for other data within daphne's 1 MiB."""

NOT_LIVE_STATES = ("stopped", "resuming", "connecting")
"""The connection states other than "live", the worst first."""


@dataclass(frozen=True, slots=True)
class Chip:
    """A status badge. `live` selects its colour: "on", "poll" or "off"."""

    live: str
    text: str
    keys: str = ""
    """The range that the badge is about; empty if it is about all ranges."""


@dataclass(frozen=True, slots=True)
class ListedRange:
    """A watched key range as displayed. `without_url` links to the watch without this range."""

    label: str
    without_url: str | None
    refusal: str = ""


def row_context(cluster: Cluster, scope: Scope) -> dict[str, Any]:
    """Return what history/_row.html needs for its links."""
    return {
        "cluster": cluster,
        "only_key": scope.only_key,
        "filter_url": filter_url(page_url(cluster, "watch"), scope.query()),
    }


def history_url(cluster: Cluster, scope: Scope, **period: int) -> str:
    """Return the URL of History with the filter of the watch. History takes only one key or prefix,
    so other ranges become the folder that contains them."""
    first, *others = scope.merged
    if scope.only_key:
        pairs = [("key", show(scope.only_key))]
    elif first == prefix_range(first.start) and not others:
        pairs = [("prefix", show(first.start))]
    else:
        pairs = [("prefix", show(common_folder(first.start, scope.merged[-1].end)))]
    pairs += [(name, str(revision)) for name, revision in period.items()]
    return pairs_url(page_url(cluster, "history"), pairs + scope.change_filter.pairs)


def _with_arrival(row: Row, batch: EventBatch, live_from: int) -> Row:
    """Return `row` with the time at which its event reached the console.

    The row is unchanged if its exact time is known, or if its revision is before `live_from`."""
    if row.entry.revision < live_from or row.change.precision == "exact":
        return row
    arrival = datetime.fromtimestamp(batch.arrived_at[row.entry.revision], UTC)
    return replace(row, change=replace(row.change, since=arrival, until=arrival))


def rows_html(
    cluster: Cluster, scope: Scope, batch: EventBatch, live_from: int
) -> tuple[str, list[Row], list[int], int]:
    """Render a batch of watch events as HTML rows for the top of the event list. Also return those
    rows, the revisions whose rows didn't fit in the message, and the revision with which the next
    message must continue because this one's time is used up, or 0.

    `live_from` is the first revision written after the watch began. Events from that revision on
    show the time at which they arrived, unless their exact time is known.

    Raises `ClusterError` if the filter needs the authors, and no member answers."""
    change_filter = scope.change_filter
    by_author = AuthorFilter(cluster, change_filter.author)
    entries = by_author.select(list(entries_of(batch.events)))
    with read_slot.view_scope():  # the filter may need the slot for long work
        entries, next_revision = fill_page(entries, change_filter, lambda page, following: False)
    newest_first = entries[::-1]
    rows = rows_of(cluster, newest_first[:ROWS_MAX])
    rows = [_with_arrival(row, batch, live_from) for row in rows]
    context = row_context(cluster, scope) | {
        "by_author": by_author,
        "partial_revision": batch.left_out.last,
        "gaps": [(gap, label(gap.keys)) for gap in batch.gaps],
        "oob": True,
    }
    count = len(rows)
    while True:
        html = render_to_string("watch/_rows.html", context | {"rows": rows[:count]})
        if len(html.encode()) <= ROWS_HTML_BYTES_MAX or not count:
            dropped = [entry.revision for entry in newest_first[count:]]
            return html, rows[:count], dropped, next_revision
        count //= 2


def dropped_context(cluster: Cluster, scope: Scope, first: int, last: int) -> dict[str, Any]:
    """Describe the notice above the list that events between these revisions are missing."""
    return {
        "first": first,
        "last": last,
        "url": history_url(cluster, scope, since=first, until=last),
    }


def dropped_html(cluster: Cluster, scope: Scope, first: int, last: int) -> str:
    context = {"dropped": dropped_context(cluster, scope, first, last), "oob": True}
    return render_to_string("watch/_dropped.html", context)


def reveal_html(cluster: Cluster, scope: Scope) -> str:
    """Render the bar that reloads the watch page with its secrets revealed."""
    page = pairs_url(reverse("watch", args=[cluster.slug]), [*scope.query(), ("reveal", "1")])
    return render_to_string("_reveal.html", {"url": page, "has_masked": True})


def chips_html(feed: Feed) -> str:
    gap = max(part.compacted for part in feed.parts)
    context = {"chips": chips_of([(part.keys, part.connection) for part in feed.parts]), "gap": gap}
    return render_to_string("watch/_chips.html", context)


def chips_of(parts: Sequence[tuple[Any, Connection]]) -> list[Chip]:
    """Return the badges that show the connection state of the watched key ranges. Ranges share one
    badge if all have the same state. Otherwise each range that isn't live gets its own."""
    states = {_chip_state(connection) for _, connection in parts}
    if len(states) == 1:
        return [Chip(*states.pop())]
    chips = []
    for state in NOT_LIVE_STATES:
        for keys, connection in parts:
            if connection.state == state:
                colour, text = _chip_state(connection)
                chips.append(Chip(colour, text, label(keys)))
    live_count = len(parts) - len(chips)
    if live_count:
        chips.insert(0, Chip("on", f"{live_count} of {len(parts)} live"))
    return chips


def _chip_state(connection: Connection) -> tuple[str, str]:
    return {
        "live": ("on", "live"),
        "resuming": ("poll", f"resuming from {connection.revision}"),
        "stopped": ("off", f"stopped: {connection.why}"),
        "connecting": ("poll", "connecting"),
    }[connection.state]


@dataclass(frozen=True, slots=True)
class Counts:
    """The event counters on the watch page. `waiting` is the number of events that arrived while
    the list was paused, and `kept` is the maximum number of events that can be buffered."""

    rate: int
    waiting: int
    kept: int
    filtered_out: int
    is_paused: bool
    includes_other_authors: bool = False


def counts_html(counts: Counts, position: Position) -> str:
    context = {"counts": counts, "position": position, "packed": pack(position), "oob": True}
    return render_to_string("watch/_counts.html", context)


def position_after(position: Position, batch: EventBatch) -> Position:
    """Return the browser's watch position after it has shown the events in `batch`."""
    creates, puts, deletes = position.event_counts
    total = batch.total
    return Position(
        tuple(Cursor(keys, revision) for keys, revision in batch.reached),
        (creates + total.creates, puts + total.puts, deletes + total.deletes),
    )


def listed_ranges(cluster: Cluster, scope: Scope, refused: dict[Any, str]) -> list[ListedRange]:
    """Prepare the watched key ranges for display. `refused` has the errors of ranges that were
    denied."""
    page = reverse("watch", args=[cluster.slug])
    return [
        ListedRange(
            label(keys),
            pairs_url(page, scope.query(without=keys)) if scope.requested else None,
            next((error for denied, error in refused.items() if keys.start in denied), ""),
        )
        for keys in scope.requested or (EVERYTHING,)
    ]
