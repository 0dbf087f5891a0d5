"""Reads the timeline of a key range: its changes, newest first, with one entry per revision.

A watch can only replay history forwards. So the history is divided into windows (ranges of
revisions), and the newest window is replayed first. Time and memory are limited."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial

from console.cluster_api import Compacted, Reader
from console.cluster_api.events import BYTES_MAX
from console.domain.history.counts import ChangeCount
from console.domain.history.timeline import EVENT_BYTES, TimelineEntry, entries_of
from console.domain.records import Event, Key
from console.domain.values.page_budget import COMPARED_BYTES_MAX
from kvserver.admin.history.changes import Window, WindowTooLarge, replay_backwards
from kvserver.client.key_ranges import KeyRange

KEYS_PER_READ = 50
SEARCH_SECONDS = 2.0
"""After this time, a request stops searching and offers to continue."""


def windows(
    reader: Reader,
    keys: KeyRange,
    *,
    first: int,
    last: int,
    size: int,
    shows: Callable[[Event], bool],
) -> Iterator[Window[TimelineEntry]]:
    """Yield the changes in windows, which are ranges of revisions, from `last` back to `first`.

    The search ends early after SEARCH_SECONDS. It includes only the events that `shows` accepts.
    `size` is the number of revisions in the first window: the `next_size` of an earlier search,
    or 0 for the default. Raises `ClusterError` if a read fails."""
    deadline = time.monotonic() + SEARCH_SECONDS

    def collect(start: int, events: Iterator[Event]) -> tuple[int, list[TimelineEntry]]:
        return _newest_entries(start, filter(shows, events))

    replay = partial(_replay, reader, keys)
    for window in replay_backwards(replay, collect, first=first, last=last, size=size):
        yield window
        if time.monotonic() > deadline:
            return


def count_changes(
    reader: Reader, keys: KeyRange, *, first: int, last: int
) -> tuple[list[ChangeCount], int]:
    """Count each key's changes, from revision `last` back to `first`, reading at most BYTES_MAX.
    Also return the oldest revision that was counted. Raises `ClusterError` if a read fails."""
    left_bytes = BYTES_MAX

    def collect(start: int, events: Iterator[Event]) -> tuple[int, list[tuple[bytes, int]]]:
        nonlocal left_bytes
        changes = []
        for event in events:
            left_bytes -= EVENT_BYTES + len(event.key) + event.size_bytes
            if left_bytes < 0:
                raise WindowTooLarge
            changes.append((event.key, event.revision))
        return start, changes

    counts: dict[bytes, ChangeCount] = {}
    oldest = last + 1
    for window in replay_backwards(partial(_replay, reader, keys), collect, first=first, last=last):
        oldest = window.start
        for key, revision in window.entries:
            counts.setdefault(key, ChangeCount(key)).add(1, revision)
    return list(counts.values()), oldest


def _replay(reader: Reader, keys: KeyRange, start: int, until: int) -> Iterator[Event]:
    scan = reader.scan(keys, start=start, until=until).without_prev()
    yield from scan
    covered = scan.covered()
    if covered.compacted:  # the replay has skipped these revisions, or some of its ranges have
        raise Compacted("OUT_OF_RANGE", f"revision {covered.compacted} has just been compacted", "")
    if not covered.is_complete:
        raise WindowTooLarge


def _newest_entries(start: int, events: Iterator[Event]) -> tuple[int, list[TimelineEntry]]:
    """Summarize the events from revision `start`. If the entries exceed BYTES_MAX, drop the oldest.
    Return the first revision that is still covered, and the entries, newest first."""
    kept: deque[TimelineEntry] = deque()
    kept_bytes = 0
    for entry in entries_of(events):
        kept.append(entry)
        kept_bytes += entry.size_bytes
        while kept_bytes > BYTES_MAX:
            kept_bytes -= kept[0].size_bytes
            start = kept.popleft().revision + 1
    return start, list(reversed(kept))


def with_previous(
    reader: Reader, entries: list[TimelineEntry], has_large: bool
) -> Iterator[TimelineEntry]:
    """Yield the entries, with the key's previous version added to the events that need it for
    display. `has_large` includes a revision's only put even if it is too large for a list.

    Windows are replayed without previous versions, because etcd can take minutes to send them. Most
    previous versions are found in older entries. Missing versions are read from the cluster as the
    iteration reaches them."""
    previous = _previous_versions(entries)
    missing = [
        event
        for entry in entries
        for event in _needing_previous(entry, has_large)
        if (event.revision, event.key) not in previous
    ]
    for entry in entries:
        while missing and missing[0].revision == entry.revision:
            largest_bytes = max(event.size_bytes for event in missing[:KEYS_PER_READ])
            count = KEYS_PER_READ if largest_bytes <= COMPARED_BYTES_MAX else 1
            events = missing[:count]
            del missing[:count]
            with suppress(Compacted):
                for event, key in zip(events, reader.keys_before(events), strict=True):
                    previous[event.revision, event.key] = key
        sample = [
            replace(event, prev=previous.pop((event.revision, event.key), None))
            for event in entry.sample
        ]
        yield replace(entry, sample=sample)


def _previous_versions(entries: list[TimelineEntry]) -> dict[tuple[int, bytes], Key | None]:
    """Find the version that each put replaced, among the other entries. The result is indexed by
    the revision and key of the put."""
    written = [event.now for entry in entries for event in entry.sample if event.now]
    versions = {(key.key, key.create_revision, key.version): key for key in written}
    previous: dict[tuple[int, bytes], Key | None] = {}
    for key in written:
        if older := versions.get((key.key, key.create_revision, key.version - 1)):
            previous[key.mod_revision, key.key] = older
    return previous


def _needing_previous(entry: TimelineEntry, has_large: bool) -> list[Event]:
    """Return the events whose previous version must be looked up. Only `entry.sample`, the first
    events of the revision, is considered."""
    if entry.verb == "deleted":
        return entry.sample[:1]
    puts = [event for event in entry.sample if event.kind == "put"]
    if has_large and entry.is_one_key:
        return puts
    return [event for event in puts if event.size_bytes <= COMPARED_BYTES_MAX]
