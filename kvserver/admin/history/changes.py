"""Helps to show what has changed in a key range.

`replay_backwards` lists the changes newest first, although a watch can only replay forwards. It
divides the history into ranges of revisions ("windows"), such as 901 to 1000, and replays the
newest window first. If a window has few events, the next window is much larger, so that a rarely
written range in a busy cluster is searched quickly.

`paired` matches the keys of two listings, so that two revisions can be compared."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Generic, Protocol, TypeVar

FIRST_WINDOW_REVISIONS = 100
GROWTH_MAX = 16
"""The largest factor by which a window grows. A window that is too large shrinks by this factor."""
LARGE_WINDOW_REVISIONS = 100_000
"""Reading a window of this size takes seconds, so from here on the size at most doubles."""
WINDOW_EVENTS = 5000
"""The target number of events in a window. The previous window's count determines the next size."""


class _HasKey(Protocol):
    @property
    def key(self) -> bytes: ...


Event = TypeVar("Event")
Entry = TypeVar("Entry")
Version = TypeVar("Version", bound=_HasKey)


@dataclass(frozen=True, slots=True)
class Window(Generic[Entry]):
    """The result of reading a range of revisions that begins at `start`. `entries` were built from
    its events, and are ordered newest first. `next_size` is the number of revisions to read
    next."""

    start: int
    entries: list[Entry]
    next_size: int


class WindowTooLarge(Exception):
    """A window has too many events, or took too long to read."""


def replay_backwards(
    replay: Callable[[int, int], Iterable[Event]],
    collect: Callable[[int, Iterator[Event]], tuple[int, list[Entry]]],
    *,
    first: int,
    last: int,
    size: int = 0,
) -> Iterator[Window[Entry]]:
    """Read the history in windows, from revision `last` back to `first`.

    `size` is the number of revisions in the first window. To continue an earlier search, pass the
    `next_size` of its last window.

    `replay(start, until)` yields a window's events, oldest first. If it raises `WindowTooLarge`, a
    smaller window is tried. If even the smallest window is too large, the search ends early.

    `collect(start, events)` turns the events into entries, and returns `(start, entries)`. If it
    drops the oldest entries, it must return a later start, so that the next window covers them."""
    count = 0

    def limit_events(events: Iterable[Event]) -> Iterator[Event]:
        nonlocal count
        count = 0
        for event in events:
            count += 1
            if count > 2 * WINDOW_EVENTS and size > FIRST_WINDOW_REVISIONS:
                raise WindowTooLarge
            yield event

    while last >= first:
        size = min(max(size, FIRST_WINDOW_REVISIONS), last - first + 1)
        start = last - size + 1
        try:
            start, entries = collect(start, limit_events(replay(start, last)))
        except WindowTooLarge:
            if size <= FIRST_WINDOW_REVISIONS:
                return
            size //= GROWTH_MAX
            continue
        size_max = min(size * GROWTH_MAX, max(2 * size, LARGE_WINDOW_REVISIONS))
        size = min(size_max, size * WINDOW_EVENTS // max(1, count))
        yield Window(start, entries, size)
        last = start - 1


def paired(
    old: Iterator[Version], new: Iterator[Version]
) -> Iterator[tuple[bytes, Version | None, Version | None]]:
    """Merge two listings that are sorted by key. Yield each key with its old and its new version;
    None where a listing lacks it."""
    before = next(old, None)
    after = next(new, None)
    while next_keys := [version.key for version in (before, after) if version is not None]:
        key = min(next_keys)
        old_version = new_version = None
        if before is not None and before.key == key:
            old_version = before
            before = next(old, None)
        if after is not None and after.key == key:
            new_version = after
            after = next(new, None)
        yield key, old_version, new_version
