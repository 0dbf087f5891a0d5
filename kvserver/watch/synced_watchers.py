"""Finds the watchers that must get an event for a key. The hub uses this index for its *synced*
watchers, which have received all past events.

Watchers of the same key range form a *group*. Where a group is stored depends on its range:

- A single key: in a dict.
- A prefix: in a second dict, which is searched once for each length of a watched prefix.
- Any other range (rare): in an interval tree.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

from kvserver.storage.mvcc.event import Event
from kvserver.watch.interval_tree import IntervalTree
from kvserver.watch.watcher import NUL, Watcher

PREFIX_LENGTHS_MAX: Final = 32
"""Maximum number of distinct lengths of watched prefixes that are indexed in a dict. Each length
costs one lookup per event. Further prefixes are stored in the interval tree."""


class WatcherGroup:
    """The synced watchers of one key range, grouped by their options."""

    __slots__ = ("by_options", "end", "key")

    def __init__(self, key: bytes, end: bytes) -> None:
        self.key = key
        self.end = end
        self.by_options: dict[int, dict[Watcher, None]] = {}


class SyncedWatchers:
    """An index of the synced (up-to-date) watchers by key range."""

    __slots__ = (
        "_keys",
        "_length_counts",
        "_prefix_lengths",
        "_prefixes",
        "_ranges",
        "_tree",
        "size",
    )

    def __init__(self) -> None:
        self.size = 0
        self._keys: dict[bytes, WatcherGroup] = {}
        self._ranges: dict[tuple[bytes, bytes], WatcherGroup] = {}
        self._prefixes: dict[bytes, WatcherGroup] = {}
        self._length_counts: dict[int, int] = {}
        self._prefix_lengths: tuple[int, ...] = ()
        self._tree: IntervalTree[WatcherGroup] = IntervalTree()

    def add(self, watcher: Watcher) -> None:
        key = watcher.key
        end = watcher.end
        group = self._ranges.get((key, end)) if end else self._keys.get(key)
        if group is None:
            group = WatcherGroup(key, end)
            if end:
                self._add_range(group)
            else:
                self._keys[key] = group
        group.by_options.setdefault(watcher.options, {})[watcher] = None
        self.size += 1

    def remove(self, watcher: Watcher) -> None:
        key = watcher.key
        end = watcher.end
        group = self._ranges[key, end] if end else self._keys[key]
        watchers = group.by_options[watcher.options]
        del watchers[watcher]
        self.size -= 1
        if watchers:
            return
        del group.by_options[watcher.options]
        if group.by_options:
            return
        if end:
            self._remove_range(group)
        else:
            del self._keys[key]

    def watching_any(self, keys: list[bytes], excluded_option: int) -> list[Watcher]:
        """Return the watchers that watch at least one of `keys`, except those that have
        `excluded_option`, such as `NO_PUT`. `keys` must be sorted."""
        matching: list[Watcher] = []
        if not keys:
            return matching
        for group in [*self._keys.values(), *self._ranges.values()]:
            first = bisect_left(keys, group.key)
            if first == len(keys):
                continue
            end = group.end or group.key + NUL  # an empty end means a single key
            if group.end == NUL or keys[first] < end:
                for options, watchers in group.by_options.items():
                    if not options & excluded_option:
                        matching += watchers
        return matching

    def match(
        self, events: Sequence[Event], matches_max: int = 0
    ) -> dict[WatcherGroup, list[int]] | None:
        """Find the watchers of `events`. Return a dict from each group of watchers with the same
        key range to the indexes of the events in that range.

        Return None if there are more than `matches_max` indexes in total. If `matches_max` is 0,
        there is no limit."""
        matched: dict[WatcherGroup, list[int]] = {}
        count = 0
        for position, event in enumerate(events):
            for group in self.find(event.key):
                matched.setdefault(group, []).append(position)
                count += 1
            if 0 < matches_max < count:
                return None
        return matched

    def find(self, key: bytes) -> list[WatcherGroup]:
        """Return the groups of watchers whose key range contains `key`. Hot path: once per
        event."""
        group = self._keys.get(key)
        groups = [] if group is None else [group]
        for length in self._prefix_lengths:
            group = self._prefixes.get(key[:length])
            # If the key is shorter than `length`, the lookup can find a shorter prefix again.
            if group is not None and len(group.key) == length:
                groups.append(group)
        if self._tree.size:
            groups.extend(self._tree.containing(key))
        return groups

    def _add_range(self, group: WatcherGroup) -> None:
        self._ranges[group.key, group.end] = group
        length = len(group.key)
        has_room = length in self._length_counts or len(self._length_counts) < PREFIX_LENGTHS_MAX
        if not is_prefix_range(group.key, group.end) or not has_room:
            self._tree.insert(group.key, None if group.end == NUL else group.end, group)
            return
        self._prefixes[group.key] = group
        self._length_counts[length] = self._length_counts.get(length, 0) + 1
        self._prefix_lengths = tuple(self._length_counts)

    def _remove_range(self, group: WatcherGroup) -> None:
        del self._ranges[group.key, group.end]
        if self._prefixes.get(group.key) is not group:
            self._tree.remove(group.key, None if group.end == NUL else group.end)
            return
        del self._prefixes[group.key]
        length = len(group.key)
        self._length_counts[length] -= 1
        if self._length_counts[length] == 0:
            del self._length_counts[length]
            self._prefix_lengths = tuple(self._length_counts)


def is_prefix_range(key: bytes, end: bytes) -> bool:
    """Whether [key, end) contains exactly the keys that begin with `key`."""
    stem = key.rstrip(b"\xff")
    return bool(stem) and end == stem[:-1] + bytes((stem[-1] + 1,))
