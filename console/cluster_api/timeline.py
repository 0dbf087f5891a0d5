"""Reads the timeline of a range backwards, with limits on time and memory."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator

from console.cluster_api import Reader
from console.cluster_api.events import BYTES_MAX
from console.domain.history.timeline import TimelineEntry, entries_of
from console.domain.records import Event
from kvserver.admin.history.changes import Window, WindowTooLarge, replay_backwards
from kvserver.client.key_ranges import KeyRange

SEARCH_SECONDS = 2.0
"""The time limit for starting to read another window."""


def windows(
    reader: Reader,
    keys: KeyRange,
    *,
    first: int,
    last: int,
    size: int,
    shows: Callable[[bytes], bool],
) -> Iterator[Window[TimelineEntry]]:
    """Yield windows from revision `last` back to `first`, or until the time is up. They have only
    the keys that `shows` accepts. `size` is the `next_size` of an earlier search, or 0."""
    deadline = time.monotonic() + SEARCH_SECONDS

    def replay(start: int, until: int) -> Iterator[Event]:
        scan = reader.scan(keys, start=start, until=until).without_prev()
        yield from scan
        if not scan.covered().is_complete:
            raise WindowTooLarge

    def collect(start: int, events: Iterator[Event]) -> tuple[int, list[TimelineEntry]]:
        return _newest_entries(start, (event for event in events if shows(event.key)))

    for window in replay_backwards(replay, collect, first=first, last=last, size=size):
        yield window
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
