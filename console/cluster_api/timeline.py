"""Reads the timeline of a range from the newest revision backwards.

A watch only replays forwards, so the history is read in windows. They grow quickly, because a quiet
range in a busy cluster has few events in many revisions.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass

from console.cluster_api import Reader
from console.cluster_api.events import BYTES_MAX
from console.domain.history.timeline import TimelineEntry, entries_of
from kvserver.client.key_ranges import KeyRange

FIRST_WINDOW_REVISIONS = 40
WINDOW_ENTRIES_MAX = 1000
SEARCH_SECONDS = 2.0
"""The time limit for starting to read another window."""


@dataclass(frozen=True, slots=True)
class Window:
    """All entries from revision `start` up to the previous window, newest first."""

    start: int
    entries: list[TimelineEntry]


def windows(reader: Reader, keys: KeyRange, *, first: int, last: int) -> Iterator[Window]:
    """Yield windows from revision `last` back to `first`, or until the time is up."""
    deadline = time.monotonic() + SEARCH_SECONDS
    size = FIRST_WINDOW_REVISIONS
    while last >= first:
        start = max(first, last - size + 1)
        scan = reader.scan(keys, start=start, until=last).without_prev()
        kept: deque[TimelineEntry] = deque()
        kept_bytes = 0
        for entry in entries_of(scan):
            kept.append(entry)
            kept_bytes += entry.size_bytes
            while len(kept) > WINDOW_ENTRIES_MAX or kept_bytes > BYTES_MAX:
                kept_bytes -= kept[0].size_bytes
                start = kept.popleft().revision + 1
        if not scan.covered().is_complete:
            return  # the newest entries of this window are missing
        yield Window(start, list(reversed(kept)))
        if time.monotonic() > deadline:
            return
        if len(kept) < WINDOW_ENTRIES_MAX // 4:
            size *= 4 if len(kept) > 3 else 16
        last = start - 1
