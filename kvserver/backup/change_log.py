"""Reads a backup's past changes with their authors, newest first, for kvctl and the console.

The changes begin after the oldest snapshot, as if the cluster had been compacted there. They come
from the index (`index.py`), and values are downloaded only on request."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from kvserver.backup import format, index
from kvserver.backup.catalog import Moment, Period, Series
from kvserver.backup.errors import Damaged
from kvserver.backup.format import ChangesFile, IndexFile, StoredSnapshot
from kvserver.backup.index import CREATE, DELETE, Entry, Index, Unindexed
from kvserver.backup.restore import read_versions
from kvserver.backup.threads import read_ahead
from kvserver.client.key_ranges import KeyRange, after
from kvserver.proto import kv_pb2

FIRST_WRITE_REVISION = 2
FIRST_LISTED_REVISIONS = 1000
"""How far before the wanted revision the first listing begins. A target lists oldest first, so each
further listing begins eight times as far back."""

Position = tuple[bytes, int]
"""A key, and a revision that changed it."""
Part = IndexFile | Unindexed
TimeLimit = Callable[[], Callable[[], bool]]
"""Starts a timer, and returns a function that says whether it has run out."""


def no_time_limit() -> Callable[[], bool]:
    return lambda: False


class Span(NamedTuple):
    """Consecutive revisions, and the wanted changes among them, newest first. If `is_missing`, the
    backup doesn't have the changes of these revisions."""

    revisions: range
    entries: Sequence[Entry] = ()
    is_missing: bool = False


@dataclass(frozen=True, slots=True)
class Times:
    """The Unix times from `since` up to, but not including, `until`."""

    since: float = -math.inf
    until: float = math.inf

    def overlaps(self, earliest: float, latest: float) -> bool:
        return latest >= self.since and earliest < self.until


class ChangeLog:
    """The changes of one timeline, given as its periods in the catalog's order. One thread may use
    it, and its methods raise `TargetError`.

    `problems` collects an error for each damaged or missing object that held a wanted value."""

    def __init__(self, periods: Sequence[Period]) -> None:
        self._periods = periods
        self._target = periods[-1].target
        self._listed: dict[Series, list[tuple[range, list[Part]]]] = defaultdict(list)
        self._floors: dict[str, int] = {}
        """For each series, the revision up to which retention may have deleted its changes."""
        for period in periods:
            floor = period.snapshots[0].revision
            for series in period.series:
                self._floors[series.name] = min(floor, self._floors.get(series.name, floor))
        self.first_revision = min(self._floors.values()) + 1
        self.last_revision = periods[-1].last_revision
        self.problems: list[Damaged] = []

    def spans(
        self,
        keys: KeyRange,
        *,
        first: int = 0,
        last: int | None = None,
        times: Times = Times(),
        wanted: Callable[[bytes], bool] | None = None,
    ) -> Iterator[Span]:
        """Yield the changes of the `keys` that `wanted` accepts, from the revision `last` back to
        `first`. A change whose time is unknown is included if it may lie within `times`."""
        first = max(first, FIRST_WRITE_REVISION)
        last = self.last_revision if last is None else min(last, self.last_revision)
        text = index.search_text(keys)
        newer_time = math.inf
        for series, part, compressed in self._downloads(first, last, times):
            # Without a match, a part is one empty piece. A damaged file can divide it into several.
            pieces: list[tuple[range, Index | None]] = [(range(part.first, part.last + 1), None)]
            if compressed:
                pieces = [(pieces[0][0], index.unpack(compressed, text))]
            elif times.overlaps(part.earliest, part.latest):
                pieces = [(built.revisions, built) for built in self._build(series, part)]
            for revisions, content in reversed(pieces):
                missing = range(max(revisions.stop, first), last + 1)
                if missing and times.overlaps(part.earliest, newer_time):
                    yield Span(missing, is_missing=True)
                start = max(revisions.start, self._floors[series.name] + 1, first)
                covered = range(start, min(revisions[-1], last) + 1)
                entries = [
                    entry
                    for entry in (content.entries(keys, wanted) if content else ())
                    if entry.revision in covered
                    and (not (time := entry.author.time) or times.overlaps(time, time))
                ]
                if covered:
                    yield Span(covered, entries)
                last = min(last, covered.start - 1)
                newer_time = part.earliest
        if first <= last and times.overlaps(-math.inf, newer_time):
            yield Span(range(first, last + 1), is_missing=True)

    def _downloads(
        self, first: int, last: int, times: Times
    ) -> Iterator[tuple[Series, Part, bytes]]:
        """Yield the parts that overlap the revisions, newest first, each with its object. There is
        no object for a part outside `times`, or if the index is missing or damaged."""

        def download(part: Part) -> bytes:
            if isinstance(part, IndexFile) and times.overlaps(part.earliest, part.latest):
                with suppress(Damaged):
                    return format.download_index(self._target, part)
            return b""

        for period in reversed(self._periods):
            for series in reversed(period.series):
                origin = series.origin
                if series.head.revision < first or (origin and origin.parent_end.revision >= last):
                    continue
                for parts in self._parts_between(series, first, last):
                    for part, compressed in zip(parts, read_ahead(download, parts), strict=True):
                        yield series, part, compressed

    def _parts_between(self, series: Series, first: int, last: int) -> Iterator[list[Part]]:
        """Yield the parts that overlap the revisions, newest first, one listing at a time."""
        floor = max(self._floors[series.name], first - 1)
        last = min(last, series.head.revision)
        count = FIRST_LISTED_REVISIONS
        while last > floor:
            listing = next((one for one in self._listed[series] if last in one[0]), None)
            if listing is None:
                after = max(floor, last - count)
                parts = list(index.parts_of(self._target, series, after, last))
                listing = range(after + 1, last + 1), parts
                self._listed[series].append(listing)
            revisions, parts = listing
            yield [part for part in parts[::-1] if part.first <= last and part.last >= first]
            last = min([revisions.start, *(part.first for part in parts)]) - 1
            count *= 8

    def _build(self, series: Series, part: Part) -> list[Index]:
        groups: Iterable[Unindexed]
        if isinstance(part, IndexFile):
            groups = index.unindexed(self._target, series, part.first - 1, part.last)
        else:
            groups = [part]
        build = partial(index.build, self._target, series)
        return [built for group in groups for built in build(group.files)]

    def values(self, entries: Iterable[Entry]) -> Iterator[dict[Position, kv_pb2.KeyValue]]:
        """Yield the versions that `entries` wrote, for one file of changes at a time."""
        positions: dict[ChangesFile, set[Position]] = defaultdict(set)
        for entry in entries:
            if entry.kind != DELETE:
                positions[entry.file].add((entry.key, entry.revision))
        files = list(positions)
        download = partial(index.download, self._target)
        downloads = read_ahead(download, files, lambda file: file.size_bytes)
        for file, compressed in zip(files, downloads, strict=True):
            if not compressed:
                text = f"{file.name} in {self._target.url} is missing or damaged"
                self.problems.append(Damaged(text, file.last))
                continue
            kvs = (event.kv for event in format.unpack_changes(compressed).events)
            # Copy each version, because it would keep its whole file in memory.
            yield {
                (kv.key, kv.mod_revision): kv_pb2.KeyValue.FromString(kv.SerializeToString())
                for kv in kvs
                if (kv.key, kv.mod_revision) in positions[file]
            }

    def previous(
        self,
        entries: Iterable[Entry],
        *,
        time_limit: TimeLimit = no_time_limit,
        snapshot_bytes_max: float = math.inf,
    ) -> dict[Position, kv_pb2.KeyValue]:
        """Return the version that each of `entries` replaced or deleted. It is left out if the
        backup lacks it, if it is only in a larger snapshot, or if there is no time left.
        `time_limit` applies to the search, and again to reading the values."""
        waiting: dict[bytes, set[int]] = defaultdict(set)
        for entry in entries:
            if entry.kind != CREATE:
                waiting[entry.key].add(entry.revision)
        if not waiting:
            return {}

        def take_after(key: bytes, revision: int) -> list[Position]:
            later = {waits for waits in waiting.get(key, ()) if waits > revision}
            waiting[key] -= later
            if not waiting[key]:
                del waiting[key]
            return [(key, waits) for waits in later]

        keys = KeyRange(min(waiting), after(max(waiting)))
        last = max(map(max, waiting.values())) - 1
        older: dict[Position, Entry] = {}
        found: dict[Position, kv_pb2.KeyValue] = {}
        gives_up = time_limit()
        for span in self.spans(keys, last=last, wanted=waiting.__contains__):
            for entry in span.entries:
                older |= dict.fromkeys(take_after(entry.key, entry.revision), entry)
            if span.is_missing:
                end = span.revisions[-1]
                positions = [one for key in list(waiting) for one in take_after(key, end)]
                found |= self._versions_at(end, positions, snapshot_bytes_max)
            if not waiting or gives_up():
                break
        values: dict[Position, kv_pb2.KeyValue] = {}
        gives_up = time_limit()
        for part in self.values(older.values()):
            values |= part
            if gives_up():
                break
        for position, entry in older.items():
            if (entry.key, entry.revision) in values:
                found[position] = values[entry.key, entry.revision]
        return found

    def last_version_in(self, missing: range, key: bytes) -> kv_pb2.KeyValue | None:
        """Return the version that a key had after `missing` revisions, if one of them wrote it and
        a snapshot has it."""
        position = key, self.last_revision + 1
        kv = self._versions_at(missing[-1], [position]).get(position)
        return kv if kv and kv.mod_revision in missing else None

    def _versions_at(
        self, revision: int, positions: Sequence[Position], snapshot_bytes_max: float = math.inf
    ) -> dict[Position, kv_pb2.KeyValue]:
        """Read the versions that the keys of `positions` had at `revision` from the next snapshot.
        A version that was compacted before that snapshot is left out."""
        later: list[tuple[StoredSnapshot, Period]] = [
            (snapshot, period)
            for period in self._periods
            for snapshot in period.snapshots
            if snapshot.revision >= revision
        ]
        for snapshot, period in sorted(later, key=lambda pair: pair[0].revision):
            keys = {key for key, replaced in positions if replaced > snapshot.compact_revision}
            if not keys or snapshot.size_bytes > snapshot_bytes_max:
                break
            moment = Moment(period, snapshot, revision, snapshot.time, may_fall_back=False)
            try:
                versions = read_versions(moment, keys)
            except Damaged as error:
                self.problems.append(error)
            else:
                return {one: versions[one[0]] for one in positions if one[0] in versions}
        return {}
