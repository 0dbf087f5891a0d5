"""Reads the timeline of a range from the newest revision backwards.

A watch only replays forwards, so the history is read in windows. They grow quickly, because a quiet
range in a busy cluster has few events in many revisions.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from console.cluster_api import Reader
from console.cluster_api.events import BYTES_MAX, Scan
from console.domain.history.timeline import TimelineEntry, entries_of
from console.domain.records import Event
from kvserver.client.key_ranges import KeyRange

FIRST_WINDOW_REVISIONS = 100
GROWTH_MAX = 16
WINDOW_EVENTS = 5000
"""The number of events that a window should have, judged by the previous window."""
SEARCH_SECONDS = 2.0
"""The time limit for starting to read another window."""


@dataclass(frozen=True, slots=True)
class Window:
    """All entries from revision `start` up to the previous window, newest first. `next_size` is
    the number of revisions to read next."""

    start: int
    entries: list[TimelineEntry]
    next_size: int


class _TooManyEvents(Exception):
    """A large window has reached a busy part of the history."""


def windows(
    reader: Reader,
    keys: KeyRange,
    *,
    first: int,
    last: int,
    size: int,
    shows: Callable[[bytes], bool],
) -> Iterator[Window]:
    """Yield windows from revision `last` back to `first`, or until the time is up. They have only
    the keys that `shows` accepts. `size` is the `next_size` of an earlier search, or 0."""
    deadline = time.monotonic() + SEARCH_SECONDS
    events = 0

    def shown(scan: Scan) -> Iterator[Event]:
        nonlocal events
        events = 0
        for event in scan:
            events += 1
            if events > 2 * WINDOW_EVENTS and size > FIRST_WINDOW_REVISIONS:
                raise _TooManyEvents
            if shows(event.key):
                yield event

    while last >= first:
        size = min(max(size, FIRST_WINDOW_REVISIONS), last - first + 1)
        start = last - size + 1
        scan = reader.scan(keys, start=start, until=last).without_prev()
        try:
            start, entries = _newest_entries(start, shown(scan))
        except _TooManyEvents:
            entries = []
        if not scan.covered().is_complete:  # the newest entries of this window are missing
            if size <= FIRST_WINDOW_REVISIONS:
                return
            size //= GROWTH_MAX
            continue
        size = min(size * GROWTH_MAX, size * WINDOW_EVENTS // max(1, events))
        yield Window(start, entries, size)
        last = start - 1
        if time.monotonic() > deadline:
            return


def _newest_entries(start: int, events: Iterator[Event]) -> tuple[int, list[TimelineEntry]]:
    """Summarize the events from revision `start`. Return the revision from which they fit in
    memory, and those entries, newest first."""
    kept: deque[TimelineEntry] = deque()
    kept_bytes = 0
    for entry in entries_of(events):
        kept.append(entry)
        kept_bytes += entry.size_bytes
        while kept_bytes > BYTES_MAX:
            kept_bytes -= kept[0].size_bytes
            start = kept.popleft().revision + 1
    return start, list(reversed(kept))
