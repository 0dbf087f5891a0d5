"""Builds the template context of the watch page, and the HTML fragments that its WebSocket sends.

The page has three parts that change:

- The rows list the events, newest first. Repeated changes of a key can be combined ("folded") into
  one row, so that a busy key doesn't fill the list. A `Fold` holds the changes of one row.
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
from console.domain.history.changes import describe
from console.domain.history.cursors import Cursor, Position, pack
from console.domain.history.folding import Fold, Timeline
from console.domain.history.timeline import entries_of
from console.domain.paging import EVERYTHING
from console.domain.records import Event
from console.models import Cluster
from console.monitoring.authors import changes_of
from console.pages.watch.scope import Scope, label
from console.web.change_rows import Row
from console.web.key_urls import pairs_url

ROWS_MAX = 300
"""The maximum number of rows in the event list. Must equal ROWS_MAX in static/pages/watch.js."""
DIFF_BYTES_MAX = 32 * 1024
DIFF_BYTES_PER_FRAME = 256 * 1024
"""The total size of the values that are shown as diffs in one WebSocket message."""

ROWS_HTML_BYTES_MAX = 768 * 1024
"""The size limit for one message's rows. It leaves room for other data within daphne's 1 MiB."""

CONTINUED_LINES_MAX = 100
"""A row with more lines than this is no longer updated. Its key's next change begins a new row."""

NOT_LIVE_STATES = ("stopped", "resuming", "connecting")
"""The connection states other than "live", the worst first."""


class SentRows:
    """The newest rows that one socket has sent, so that later changes can be folded into them."""

    def __init__(self) -> None:
        self._folds: dict[tuple[bytes, str], Fold] = {}

    def forget(self) -> None:
        self._folds.clear()

    def merge_earlier_row_into(self, fold: Fold) -> None:
        """If a row was sent for the same key and kind of change, add its changes to `fold`.

        Then remember `fold` for the key's next change, unless it has too many lines."""
        name = (fold.entry.first, fold.entry.verb)
        if earlier := self._folds.pop(name, None):
            fold.absorb(earlier)
        if fold.line_count <= CONTINUED_LINES_MAX:
            without_values = replace(fold.entry, sample=[], deletions=[])
            self._folds[name] = replace(fold, entry=without_values)
        if len(self._folds) > ROWS_MAX:
            del self._folds[next(iter(self._folds))]


@dataclass(frozen=True, slots=True)
class Chip:
    """A status badge. `live` selects its colour: "on", "poll" or "off"."""

    live: str
    text: str


@dataclass(frozen=True, slots=True)
class ListedRange:
    """A watched key range as displayed. `without_url` links to the watch without this range."""

    label: str
    without_url: str | None
    refusal: str = ""


def rows_of(
    cluster: Cluster, events: Sequence[Event], *, folds: bool, rows_max: int = ROWS_MAX
) -> list[Row]:
    """Return the rows for the events, newest first. Each key of a transaction gets a row."""
    timeline = Timeline(rows_max, folds=folds)
    timeline.extend(entry for event in reversed(events) for entry in entries_of([event]))
    changes = changes_of(cluster, (fold.entry.sample[0] for fold in timeline.rows))
    rows: list[Row] = []
    budget_bytes = DIFF_BYTES_PER_FRAME
    for fold in timeline.rows:
        event = fold.entry.sample[0]
        diff = describe(event, min(budget_bytes, DIFF_BYTES_MAX))
        rows.append(Row(fold, changes[event.revision], diff=diff))
        if diff:
            budget_bytes -= event.size_bytes
    return rows


def _with_arrival(row: Row, batch: EventBatch, live_from: int) -> Row:
    """Return `row` with the time at which its event reached the console.

    The row is unchanged if its exact time is known, or if its revision is before `live_from`."""
    if row.entry.revision < live_from or row.change.precision == "exact":
        return row
    arrival = datetime.fromtimestamp(batch.arrived_at[row.entry.revision], UTC)
    return replace(row, change=replace(row.change, since=arrival, until=arrival))


def rows_html(
    cluster: Cluster, scope: Scope, batch: EventBatch, live_from: int, sent: SentRows
) -> str:
    """Render a batch of watch events as HTML rows for the top of the event list.

    `live_from` is the first revision written after the watch began. Events from that revision on
    show the time at which they arrived, unless their exact time is known."""
    # Don't fold if events are missing, because a row could show an outdated change as the latest.
    folds = scope.folds and not batch.gaps
    rows = rows_of(cluster, batch.events, folds=folds)
    rows = [_with_arrival(row, batch, live_from) for row in rows]
    event_counts = [row.fold.times for row in rows]
    has_events_without_row = sum(event_counts) < len(batch.events)
    if batch.gaps or batch.left_out.events or has_events_without_row:
        sent.forget()
    for row in rows:
        if folds and not row.is_long:
            sent.merge_earlier_row_into(row.fold)
    context = {
        "cluster": cluster,
        "scope": scope,
        "left_out": batch.left_out,
        "gaps": [(gap, label(gap.keys)) for gap in batch.gaps],
        "oob": True,
    }
    if batch.events:
        context["revisions_read"] = (batch.events[0].revision, batch.events[-1].revision)
    while True:
        context["rows"] = rows
        context["unshown"] = len(batch.events) - sum(event_counts[: len(rows)])
        html = render_to_string("watch/_rows.html", context)
        if len(html.encode()) <= ROWS_HTML_BYTES_MAX or not rows:
            return html
        rows = _shortened(rows)


def _shortened(rows: list[Row]) -> list[Row]:
    """Return smaller rows by dropping the older half of the diffs.

    If no row has a diff, drop the older half of the rows."""
    with_diff = [index for index, row in enumerate(rows) if row.diff]
    if not with_diff:
        return rows[: len(rows) // 2]
    middle = with_diff[len(with_diff) // 2]
    return rows[:middle] + [replace(row, diff=None) for row in rows[middle:]]


def skipped_html(cluster: Cluster, first: int, last: int) -> str:
    """Render the note that these revisions are too old to be replayed."""
    context = {"cluster": cluster, "skipped": (first, last), "oob": True}
    return render_to_string("watch/_rows.html", context)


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
                chips.append(Chip(colour, f"{label(keys)} {text}"))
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


def counts_html(counts: Counts, position: Position, export: str | None) -> str:
    context = {
        "counts": counts,
        "position": position,
        "packed": pack(position),
        "export_url": export,
    }
    return render_to_string("watch/_counts.html", {**context, "oob": True})


def position_after(position: Position, batch: EventBatch) -> Position:
    """Return the browser's watch position after it has shown the events in `batch`."""
    creates, puts, deletes = position.event_counts
    total = batch.total
    return Position(
        tuple(Cursor(keys, revision) for keys, revision in batch.reached),
        position.since,
        (creates + total.creates, puts + total.puts, deletes + total.deletes),
    )


def export_url(cluster: Cluster, scope: Scope, first: int, last: int) -> str | None:
    """Return the URL that exports the revisions `first` to `last`, or None for an empty range."""
    if last < first:
        return None
    more = [("from", str(first)), ("to", str(last))]
    return pairs_url(reverse("watch_export", args=[cluster.slug]), scope.query(start=False) + more)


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
