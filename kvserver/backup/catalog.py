"""Lists what a target can restore, and finds the objects for a time or a revision."""

from __future__ import annotations

from bisect import bisect_right
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import takewhile

from kvserver.backup import format
from kvserver.backup.errors import Damaged, NotRestorable
from kvserver.backup.format import ChangesFile, Head, StoredSnapshot, time_text
from kvserver.backup.target import Target

PARALLEL_READS = 8
CLOCK_SKEW_SECONDS_MAX = 60.0
"""A period that ends further in the future than this was recorded or is read with a wrong clock."""


@dataclass(frozen=True, slots=True)
class Period:
    """The restorable part of a series: every time from `start` to `end` (Unix seconds), and every
    revision from `first_revision` to `last_revision`. The time between two periods is a gap."""

    series: str
    snapshots: tuple[StoredSnapshot, ...]
    """Oldest first; there is at least one."""
    head: Head
    problem: str = ""
    """Why the head is unreadable. Revisions can still be restored then, but times can't."""

    @property
    def cluster_id(self) -> int:
        return format.cluster_of(self.series)

    @property
    def start(self) -> float:
        return self.snapshots[0].time

    @property
    def end(self) -> float:
        return self.start if self.problem else max(self.start, self.head.time)

    @property
    def first_revision(self) -> int:
        return max(self.snapshots[0].compact_revision, 1)

    @property
    def last_revision(self) -> int:
        return max(self.snapshots[-1].revision, self.head.revision)


@dataclass(frozen=True, slots=True)
class Moment:
    """A state that can be restored: a snapshot and the changes that lead to `revision`."""

    target: Target
    snapshot: StoredSnapshot
    revision: int
    changes: tuple[ChangesFile, ...] = ()


@dataclass(frozen=True, slots=True)
class Catalog:
    """The content of a target at the time of `read_catalog`."""

    target: Target
    periods: tuple[Period, ...]
    """The most recent one is last. Periods overlap if two runners have used the target."""

    @property
    def snapshots(self) -> list[StoredSnapshot]:
        """All snapshots, oldest first."""
        found = [snapshot for period in self.periods for snapshot in period.snapshots]
        return sorted(found, key=lambda snapshot: (snapshot.time, snapshot.series))

    def lag_seconds(self, now: float) -> float | None:
        """The age of the newest restorable time, or None if there is no backup. A period in the
        future doesn't hide the age of the others."""
        ends = [p.end for p in self.periods if p.end <= now + CLOCK_SKEW_SECONDS_MAX]
        return max(0.0, now - max(ends, default=now)) if self.periods else None

    def check_order(self, now: float) -> None:
        """Raise `NotRestorable` if a wrong clock makes it unknown which period is the newest."""
        if len(self.periods) > 1 and (end := self.periods[-1].end) > now + CLOCK_SKEW_SECONDS_MAX:
            raise NotRestorable(
                f"the backup's end, {time_text(end)}, is in the future, so its newest state is "
                "unknown: choose a time"
            )

    def find(self, *, time: float | None = None, revision: int = 0) -> Moment:
        """Return the moment at a Unix time or a revision; by default, the newest one. Raises
        `NotRestorable`, `Damaged` or `TargetError`.

        A restored cluster repeats revisions. The most recent period that has `revision` is used."""
        if not self.periods:
            raise NotRestorable(f"there is no backup in {self.target.url}")
        if time is not None:
            return self._at_time(time)
        revision = revision or self.periods[-1].last_revision
        for period in reversed(self.periods):
            if snapshot := _snapshot_for(period, revision):
                return self.moment(snapshot, revision)
        raise NotRestorable(f"revision {revision} is not in the backup, {self._near(revision)}")

    def moment(self, snapshot: StoredSnapshot, revision: int | None = None) -> Moment:
        """Return the moment of a snapshot, or that of `revision` in its series. Raises `Damaged` if
        changes are missing."""
        revision = revision or snapshot.revision
        files = format.list_changes(self.target, snapshot.series, snapshot.revision)
        needed, reached = [], snapshot.revision
        while reached < revision:
            file = next(files, None)
            if file is None or file.first > reached + 1:
                raise self._missing(reached + 1)
            needed.append(file)
            reached = file.last
        return Moment(self.target, snapshot, revision, tuple(needed))

    def _at_time(self, time: float) -> Moment:
        period = next((p for p in reversed(self.periods) if p.start <= time <= p.end), None)
        if period is None:
            raise NotRestorable(self._outside(time))
        snapshot = [found for found in period.snapshots if found.time <= time][-1]
        files = format.list_changes(self.target, period.series, snapshot.revision)
        earlier = list(takewhile(lambda file: file.first_time_ms <= time * 1000, files))
        revision = snapshot.revision
        if earlier:
            times_ms = format.read_changes(self.target, earlier[-1]).times_ms
            revision = max(revision, earlier[-1].first + bisect_right(times_ms, time * 1000) - 1)
        if revision < period.head.revision:  # only the next revision proves that it came later
            later = next(format.list_changes(self.target, period.series, revision), None)
            if later is None or later.first > revision + 1:
                raise self._missing(revision + 1)
        return self.moment(snapshot, revision)

    def _missing(self, revision: int) -> Damaged:
        return Damaged(f"the changes of revision {revision} are missing in {self.target.url}")

    def _outside(self, time: float) -> str:
        before = max((p.end for p in self.periods if p.end < time), default=None)
        after = min((p.start for p in self.periods if p.start > time), default=None)
        for period in self.periods:
            if period.problem and period.end == before:
                return period.problem
        text = f"{time_text(time)} is not in the backup, which"
        if before is None:
            return f"{text} begins at {time_text(after or 0)}"
        if after is None:
            return f"{text} ends at {time_text(before)}"
        return f"{text} has a gap from {time_text(before)} to {time_text(after)}"

    def _near(self, revision: int) -> str:
        ends = [end for p in self.periods for end in (p.first_revision, p.last_revision)]
        before = max((end for end in ends if end < revision), default=0)
        after = min((end for end in ends if end > revision), default=0)
        if before and after:
            return f"which has a gap between revisions {before} and {after}"
        return f"which {'begins' if after else 'ends'} at revision {after or before}"


def _snapshot_for(period: Period, revision: int) -> StoredSnapshot | None:
    """Prefer the last snapshot before `revision`. A later one has it too unless it is compacted."""
    earlier = [found for found in period.snapshots if found.revision <= revision]
    if earlier and revision <= max(period.head.revision, earlier[-1].revision):
        return earlier[-1]
    later = (s for s in period.snapshots if max(s.compact_revision, 1) <= revision <= s.revision)
    return next(later, None)


def read_catalog(target: Target) -> Catalog:
    """List a target's periods. That takes two listings, and one small request per period, however
    many changes there are. Raises `TargetError`."""
    by_series: dict[str, list[StoredSnapshot]] = {}
    for snapshot in format.list_snapshots(target):
        by_series.setdefault(snapshot.series, []).append(snapshot)
    heads = set(format.list_heads(target))

    def period(series: str) -> Period:
        return _period(target, tuple(by_series[series]), has_head=series in heads)

    with ThreadPoolExecutor(PARALLEL_READS) as pool:
        periods = list(pool.map(period, by_series))
    periods.sort(key=lambda found: (max(found.head.time, found.snapshots[-1].time), found.series))
    return Catalog(target, tuple(periods))


def _period(target: Target, snapshots: tuple[StoredSnapshot, ...], *, has_head: bool) -> Period:
    series = snapshots[0].series
    if not has_head and not any(format.list_changes(target, series)):
        return Period(series, snapshots, Head(0, 0.0))
    try:
        return Period(series, snapshots, format.read_head(target, series))
    except Damaged as error:
        heads = (Head(f.last, f.first_time_ms / 1000) for f in format.list_changes(target, series))
        head = max(heads, key=lambda found: found.revision, default=Head(0, 0.0))
        return Period(series, snapshots, head, str(error))
