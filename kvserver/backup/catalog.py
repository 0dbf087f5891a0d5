"""Lists what a backup can restore, and finds the stored objects for a time or a revision.

`read_catalog` lists a target (the backup's directory or bucket). `Catalog.find` then returns a
`Moment`: the snapshot and the files of changes that a restore must combine.

The terms are defined in `__init__.py`."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import pairwise, takewhile

from kvserver.backup import format
from kvserver.backup.errors import Damaged, NotRestorable
from kvserver.backup.format import (
    ChangesFile,
    Head,
    Loss,
    Origin,
    Point,
    StoredSnapshot,
    UsersFile,
    time_text,
)
from kvserver.backup.target import Target

PARALLEL_READS = 8
STEP_BACK_SECONDS_MIN = 3.0
"""If the times of two consecutive series overlap by more than this, the clock was set back."""
UNOBSERVED_SECONDS_MAX = 60.0
"""A pause of the backup counts as a gap if it is longer than this and the cluster changed during
it."""
UNCOPIED_USERS_SECONDS_MAX = 600.0
"""A backup counts as failed if a change of users has waited longer than this for a copy."""


@dataclass(frozen=True, slots=True)
class Series:
    """One uninterrupted recording, or a snapshot that was saved alone."""

    name: str
    origin: Origin | None
    """Where the series starts, and which series it continues. None if it has no head."""
    head: Head
    snapshots: tuple[StoredSnapshot, ...]
    """The snapshots that have their full size, oldest first."""
    problems: tuple[str, ...] = ()
    truncated: tuple[StoredSnapshot, ...] = ()
    """The snapshots that have a wrong size."""

    @property
    def start(self) -> float:
        return self.origin.start.time if self.origin else self.snapshots[0].time

    @property
    def end(self) -> Point:
        revision = self.head.revision
        time = self.head.time
        if self.snapshots:
            revision = max(revision, self.snapshots[-1].revision)
            time = max(time, self.snapshots[-1].time)
        return Point.at(revision, time)


@dataclass(frozen=True, slots=True)
class Moment:
    """A state that can be restored: a snapshot and the changes that lead to `revision`."""

    period: Period
    snapshot: StoredSnapshot
    revision: int
    time: float
    """A Unix time at which the cluster had this state."""
    changes: tuple[ChangesFile, ...] = ()
    series: Series | None = None
    """The series that has recorded the users of this moment. With None, the snapshot's users
    apply."""
    point: Point = format.BEGINNING
    """The moment's position in `series`."""
    notes: tuple[str, ...] = ()
    """Warnings for the user, which say why this may not be the requested state."""
    may_fall_back: bool = True
    """Whether an older snapshot may replace a damaged one."""

    @property
    def target(self) -> Target:
        return self.period.target

    def from_older_snapshot(self, damage: Damaged) -> Moment:
        """Return the same moment, built from the previous snapshot because the current snapshot is
        damaged. The result has a note about `damage`. Raises `Damaged` if no older snapshot leads
        to this moment, or `TargetError`."""
        if not self.may_fall_back:
            raise damage
        older = [stored for stored in self.period.snapshots if stored < self.snapshot]
        if not older:
            raise read_catalog(self.target).no_fallback_error(self.snapshot, damage)
        try:
            changes = self.period.changes_between(older[-1], self.revision)
        except Damaged as error:
            raise Damaged(f"{damage}, and {error}", error.revision) from None
        note = f"An older snapshot and its changes were used instead, because {damage}."
        return replace(self, snapshot=older[-1], changes=changes, notes=(*self.notes, note))

    def compact_revision(self) -> int:
        """Return the cluster's compact revision at this moment. Raises `TargetError`."""
        revisions = [file.compact_revision for file in self.changes]
        for series in self.period.series:
            if self.series and self.snapshot.series <= series.name <= self.series.name:
                for compaction in format.list_compactions(self.target, series.name):
                    if series is not self.series or compaction.since <= self.point:
                        revisions.append(compaction.revision)
        reached = [revision for revision in revisions if revision <= self.revision]
        return max([self.snapshot.compact_revision, *reached])

    def users_files(self) -> tuple[list[UsersFile], list[UsersFile]]:
        """Return two lists of the files that describe users and roles:

        1. The changes of users that may be in effect at this moment. There can be several, because
           the time of such a change is only known approximately.
        2. All users files, from the snapshot's series to the series after `self.series`.

        Both lists are empty if the snapshot's users apply. Raises `Damaged` if a needed file is
        missing, or `TargetError` if the target is unavailable."""
        if self.series is None or not self.series.head.users_files:
            return [], []
        next_position = self.period.series.index(self.series) + 1
        files: list[UsersFile] = []
        changes: list[UsersFile] = []
        is_whole = False  # no file is missing since the last change that is certainly in effect
        is_after_moment = False  # the latest change that was listed happened after this moment
        for series in self.period.series[: next_position + 1]:
            if series.name < self.snapshot.series:
                continue
            stored = {file.index: file for file in format.list_users(self.target, series.name)}
            files += stored.values()
            file_count = max(series.head.users_files, max(stored, default=-1) + 1)
            for index in range(file_count):
                file = stored.get(index)
                if file is None:
                    if not is_after_moment and series.name <= self.series.name:
                        is_whole = False
                elif not file.is_copy:
                    # The change happened at some point between `file.since` and `file.until`.
                    if file.until <= self.point:
                        # It is certainly in effect, so the earlier changes no longer matter.
                        changes = []
                        is_whole = True
                    is_after_moment = self.point <= file.since and self.point < file.until
                    if not is_after_moment:
                        changes.append(file)
        if not (is_whole and changes):
            raise Damaged(f"a file is missing in {self.target.url}/users/{self.series.name}")
        return changes, files


@dataclass(frozen=True, slots=True)
class Period:
    """A chain of series that continue each other. The first series has a snapshot.

    Unless changes are missing, a period can restore every time from `start` to `end` (Unix seconds)
    except its `gaps`, and every revision from `first_revision` to `last_revision`."""

    target: Target
    series: tuple[Series, ...]
    """Oldest first. Each but the last ends where the next one begins."""

    @property
    def timeline(self) -> int:
        return format.timeline_of(self.series[-1].name)

    @property
    def cluster_id(self) -> int:
        return format.cluster_of(self.series[-1].name)

    @property
    def snapshots(self) -> list[StoredSnapshot]:
        """Oldest first; there is at least one."""
        return [snapshot for series in self.series for snapshot in series.snapshots]

    @property
    def has_first_snapshot(self) -> bool:
        """Whether no earlier snapshot has expired or gone missing."""
        origin = self.series[0].origin
        return self.snapshots[0].index == 0 and origin is not None and not origin.parent

    def has_regained(self, loss: Loss) -> bool:
        """Whether `loss` notes a missing first snapshot that has been put back into this period."""
        is_back = self.has_first_snapshot or self.snapshots[0].time <= loss.end.time
        is_own = any(series.name == loss.series for series in self.series)
        return loss.is_of_first_snapshot and is_back and is_own

    @property
    def problem(self) -> str:
        return "; ".join(problem for series in self.series for problem in series.problems)

    @property
    def start(self) -> float:
        """The time of the first snapshot. If the clock was set back, that time can be after `end`.
        The period then starts with the first later series that doesn't start after `end`."""
        starts = [self.snapshots[0].time, *(series.start for series in self.series[1:])]
        return next((start for start in starts if start <= self.end), self.end)

    @property
    def end(self) -> float:
        return self.series[-1].end.time

    @property
    def first_revision(self) -> int:
        return max(self.snapshots[0].compact_revision, 1)

    @property
    def last_revision(self) -> int:
        return self.series[-1].end.revision

    @property
    def gaps(self) -> list[tuple[float, float]]:
        """The (start, end) of each time span that can't be restored, because the cluster changed
        during a long pause of the backup, or because the clock was wrong."""
        gaps = []
        for position, (earlier, later) in enumerate(pairwise(self.series), 1):
            since = earlier.end.time
            starts = [series.start for series in self.series[position:] if series.start >= since]
            until = min(starts, default=since)
            is_long = _has_unseen_changes(later) and until - since > UNOBSERVED_SECONDS_MAX
            was_clock_wrong = until != later.start  # the series' times are out of order
            if until > since and (is_long or was_clock_wrong):
                gaps.append((since, until))
        return [(since, until) for since, until in gaps if since < self.end]

    def users_problem(self, now: float) -> str:
        """Return an error text if a change of users has waited too long for any later copy of them,
        or else "". `now` is a Unix time. Raises `TargetError`."""
        waiting_since = now
        for series in reversed(self.series):
            files = format.list_users(self.target, series.name)
            copied = max((file.state for file in files if file.is_copy), default=None)
            for file in files:
                if copied is None or file.state > copied:
                    waiting_since = min(waiting_since, file.until.time)
            if copied is not None:
                break
        if now - waiting_since <= UNCOPIED_USERS_SECONDS_MAX:
            return ""
        return (
            "snapshots are failing or too slow, so the users haven't been copied since they "
            f"changed at {time_text(waiting_since)}. A restore of the newest state would take "
            "away all users' passwords and roles"
        )

    def changes_after(self, revision: int) -> Iterator[ChangesFile]:
        """Yield the files with the changes after `revision`, in order. Stop where a revision is
        missing."""
        for series in self.series:
            if series.head.revision > revision:
                for file in format.list_changes(self.target, series.name, revision):
                    if file.first > min(revision + 1, series.head.revision):
                        break
                    yield file
                    revision = max(revision, file.last)

    @property
    def stretches(self) -> list[tuple[StoredSnapshot, int]]:
        """Each snapshot, with the revision of the next one, or else the period's last revision."""
        ends = [*(snapshot.revision for snapshot in self.snapshots[1:]), self.last_revision]
        return list(zip(self.snapshots, ends, strict=True))

    def loss_between(
        self, snapshot: StoredSnapshot, until: int, *, reads: bool = False
    ) -> list[Loss]:
        """Return the first loss of changes between a snapshot and the revision `until`, if there is
        one. With `reads`, the files are read, and not only listed. Raises `TargetError`."""
        ends = [Point.at(snapshot.revision, snapshot.time)]
        damaged = ""
        files = self.changes_after(snapshot.revision) if until > snapshot.revision else ()
        for file in takewhile(lambda file: file.first <= until, files):
            try:
                if reads:
                    format.download_changes(self.target, file)
            except Damaged:
                damaged = file.name
                # A file that was stored again has two objects, and a restore reads both.
                ends[1:] = [end for end in ends[1:] if end.revision < file.first]
                break
            ends.append(Point(file.last, max(ends[-1].time_ms, file.first_time_ms - 1)))
        end = ends[-1]
        if end.revision >= until:
            return []
        series = next(series for series in self.series if series.end.revision > end.revision)
        return [Loss(series.name, end, damaged)]

    def newest_users_files(self) -> tuple[list[UsersFile], list[UsersFile]]:
        """Like `Moment.users_files` for the end of the period, but without listing its changes."""
        last = self.series[-1]
        end = last.end
        return Moment(self, self.snapshots[-1], end.revision, end.time, (), last, end).users_files()

    def at_revision(self, revision: int, snapshot: StoredSnapshot | None = None) -> Moment:
        """Return the moment at which a revision was recorded. For the last revision, return the end
        of the period. `snapshot` defaults to the last snapshot at or before the revision.

        Raises `Damaged` if changes are missing or damaged, or `TargetError` if the target is
        unavailable."""
        if snapshot is None:
            snapshot = [stored for stored in self.snapshots if stored.revision <= revision][-1]
        files = self.changes_between(snapshot, revision)
        name = snapshot.series
        time_ms = snapshot.time * 1000
        if revision == self.last_revision:
            name = self.series[-1].name
            time_ms = self.series[-1].end.time_ms
        elif files:
            file = files[-1]
            name = file.series
            changes = format.unpack_changes(self.download_changes(snapshot, file))
            time_ms = changes.times_ms[revision - file.first]
        [series] = (series for series in self.series if series.name == name)
        point = Point(revision, time_ms)
        return Moment(self, snapshot, revision, point.time, files, series, point)

    def at_time(self, time: float, position: int) -> Moment:
        """Return the moment at a Unix time, which must lie in `self.series[position]` or in the
        pause after that series.

        Raises `Damaged` if changes are missing or damaged, or `TargetError` if the target is
        unavailable."""
        series = self.series[position]
        candidates = [stored for before in self.series[:position] for stored in before.snapshots]
        candidates += [stored for stored in series.snapshots if stored.time <= time]
        snapshot = candidates[-1]

        notes: tuple[str, ...] = ()
        try:
            revision = self._revision_at(time, series, snapshot)
        except Damaged as damage:
            # A snapshot's time is rounded up, so changes that follow it can have an earlier time.
            later = [one for one in self.snapshots if one >= snapshot and one.time >= time]
            if not later:
                raise
            revision = self._revision_at(time, series, snapshot, later[0].revision)
            notes = (f"The changes of the last second may be missing, because {damage}.",)
        known_until = series.end.time
        if time > known_until:
            series = self.series[position + 1]
        files = self.changes_between(snapshot, revision)
        point = Point(revision, math.floor(time * 1000))
        moment = Moment(self, snapshot, revision, time, files, series, point, notes)
        if time <= known_until or not _has_unseen_changes(series):
            return moment
        note = (
            f"The cluster wasn't observed from {time_text(known_until)} to "
            f"{time_text(series.start)}, which includes {time_text(time)}. This is the state "
            "before that pause; choose a revision for the changes in between."
        )
        return replace(moment, time=known_until, notes=(*notes, note))

    def _revision_at(
        self, time: float, series: Series, snapshot: StoredSnapshot, limit: int = 2**63
    ) -> int:
        """Return the revision at a Unix time, but at most `limit`. Raises `Damaged`."""

        def is_earlier(file: ChangesFile) -> bool:
            is_in_time = file.series == series.name and file.first_time_ms <= time * 1000
            return file.first <= limit and (file.series < series.name or is_in_time)

        revision = max(snapshot.revision, _parent_end_revision(series))
        if revision >= limit:
            return limit
        if earlier := list(takewhile(is_earlier, self.changes_after(revision))):
            times_ms = format.unpack_changes(self.download_changes(snapshot, earlier[-1])).times_ms
            revision = max(revision, earlier[-1].first + bisect_right(times_ms, time * 1000) - 1)
        # A missing file could contain more changes from before `time`. So `revision` must be the
        # series' last revision, or the file with the next revision must exist.
        last = series.head.revision if time <= series.head.time else series.end.revision
        if revision < min(last, limit) and not any(self.changes_after(revision)):
            raise self._missing(revision + 1)
        return min(revision, limit)

    def changes_between(self, snapshot: StoredSnapshot, revision: int) -> tuple[ChangesFile, ...]:
        """Return the files that lead from a snapshot to a revision. Raises `Damaged` if a file is
        missing, or `TargetError` if the target is unavailable."""
        files: tuple[ChangesFile, ...] = ()
        if revision > snapshot.revision:
            changes = self.changes_after(snapshot.revision)
            files = tuple(takewhile(lambda file: file.first <= revision, changes))
            reached = files[-1].last if files else snapshot.revision
            if reached < revision:
                raise self._missing(reached + 1)
        return files

    def download_changes(self, snapshot: StoredSnapshot, file: ChangesFile) -> bytes:
        """Like `format.download_changes`, with advice for a restore that begins at `snapshot`."""
        try:
            return format.download_changes(self.target, file)
        except Damaged as damage:
            if not damage.revision:  # the file may be intact, but have a newer format
                raise
            raise _lost_changes(str(damage), max(file.first, snapshot.revision + 1)) from None

    def _missing(self, revision: int) -> Damaged:
        problem = f"the changes of revision {revision} are missing in {self.target.url}"
        return _lost_changes(problem, revision)


def _lost_changes(problem: str, revision: int) -> Damaged:
    advice = f"to restore the last state before the damage, use --rev {revision - 1}"
    return Damaged(f"{problem}; {advice}", revision)


def _parent_end_revision(series: Series) -> int:
    """Return the revision after which a series continues its parent; 0 without a parent."""
    return series.origin.parent_end.revision if series.origin else 0


def _should_be_restorable(series: Series) -> bool:
    """Whether a series would be restorable if no object were missing or damaged. False for a new
    series that still waits for its first snapshot."""
    if series.origin:
        return bool(series.origin.parent or series.head.has_snapshot or series.problems)
    return bool(series.head.revision or series.head.users_files)


def _was_clock_set_back(series: Sequence[Series]) -> bool:
    """Whether the clock was set back between two of these consecutive series."""
    return any(
        later.start < earlier.end.time - STEP_BACK_SECONDS_MIN
        for earlier, later in pairwise(series)
    )


def _has_unseen_changes(series: Series) -> bool:
    """Whether the cluster changed between the end of the parent and the start of `series`."""
    return series.origin is not None and series.origin.start.revision > _parent_end_revision(series)


@dataclass(frozen=True, slots=True)
class Catalog:
    """The content of a target at the time of `read_catalog`."""

    target: Target
    periods: tuple[Period, ...]
    """The newest one is last. Periods overlap if a runner was replaced while it was writing."""
    series: Mapping[str, Series]
    """All series in the order of their numbers, also those that can't be restored."""

    @property
    def snapshots(self) -> list[StoredSnapshot]:
        """All snapshots, oldest first."""
        return [snapshot for series in self.series.values() for snapshot in series.snapshots]

    @property
    def next_number(self) -> int:
        """The number for the next series, and for its timeline if the series begins a new one."""
        return max(map(format.number_of, self.series), default=0) + 1

    @property
    def usable(self) -> set[str]:
        """The names of the series that belong to a period."""
        return {series.name for period in self.periods for series in period.series}

    @property
    def problems(self) -> list[str]:
        """A sentence for each missing or damaged object that the listings show."""
        usable = self.usable
        problems = [problem for series in self.series.values() for problem in series.problems]
        for name, series in self.series.items():
            if name not in usable and (series.head.has_snapshot or name > max(usable, default="")):
                problems.append(f"{name} is stored without the snapshot or the head that it needs")
        return problems

    @property
    def cut_off(self) -> list[Series]:
        """The series that can't be restored because an object that they need is missing."""
        usable = self.usable
        return [
            series
            for series in self.series.values()
            if series.name not in usable and _should_be_restorable(series)
        ]

    @property
    def candidates(self) -> list[Period]:
        """The periods from which a restore of the newest state can choose: the last period of each
        timeline. If there are several, a person must choose, and every status must say so.

        An earlier timeline counts even if it has lost its snapshots, because the newest timeline
        may come from a cluster that has lost its data. Its period here has no snapshot either.
        Timelines with an earlier cluster ID are omitted, because a person has already replaced that
        cluster by a restore."""
        if not self.periods:
            return []
        newest = self.newest()
        cut_off = (Period(self.target, (series,)) for series in self.cut_off)
        periods = [*(one for one in cut_off if one.timeline < newest.timeline), *self.periods]
        periods = [period for period in periods if period.cluster_id == newest.cluster_id]
        return sorted(_last_of_each_timeline(periods), key=lambda period: period.series[-1].name)

    def of_timeline(self, timeline: int) -> Catalog:
        """Return the catalog of one timeline. Raises `NotRestorable` if there is none."""
        selected = {
            name: series
            for name, series in self.series.items()
            if format.timeline_of(name) == timeline
        }
        if not selected:
            raise NotRestorable(f"there is no timeline {timeline} in {self.target.url}")
        return catalog_of(self.target, selected)

    def newest(self) -> Period:
        """Return the newest period. Raises `NotRestorable` if there is no period."""
        if not self.periods:
            text = f"there is no backup in {self.target.url}"
            if self.series:
                text = f"the backup in {self.target.url} has no usable snapshot"
            raise NotRestorable("; ".join([text, *self.problems]))
        return self.periods[-1]

    def no_fallback_error(self, snapshot: StoredSnapshot, damage: Damaged) -> Damaged:
        """Return the error to raise when `snapshot` is damaged and no older snapshot can replace
        it. The message is that of `damage`, with advice on what to restore instead."""
        advice = "try another time"
        for period in self.periods:
            is_earlier = period.series[-1].name < snapshot.series
            if is_earlier and period.timeline == format.timeline_of(snapshot.series):
                end = time_text(period.end)
                advice = f"the last state before it is revision {period.last_revision} at {end}"
        return Damaged(f"{damage}, and no older snapshot leads to this state: {advice}")

    def lag_seconds(self, now: float) -> float | None:
        """The age of the newest restorable time, or None if there is no backup. If that time is in
        the future, the result is still positive, so that a wrong clock doesn't hide a lag."""
        return abs(now - self.periods[-1].end) if self.periods else None

    def find(self, *, time: float | None = None, revision: int = 0) -> Moment:
        """Return the moment at a Unix time or a revision; by default, the newest moment. Raises:

        - `NotRestorable` if the backup doesn't cover the moment.
        - Its subclass `SeveralTimelines` if the caller must first choose a timeline.
        - `Damaged` if changes are missing or damaged.
        - `TargetError` if the target is unavailable."""
        newest = self.newest()
        if time is not None:
            moment = self._at_time(time)
        elif revision:
            moment = self._at_revision(revision)
        else:
            _require_one_timeline(self.candidates, "the backup has")
            moment = newest.at_revision(newest.last_revision)
        notes = list(moment.notes)
        if moment.period.problem:
            notes.append(f"{moment.period.problem}.")
        if time is None and not revision:
            notes += self._notes_on_unusable_series(newest)
        return replace(moment, notes=tuple(notes))

    def _notes_on_unusable_series(self, period: Period) -> list[str]:
        """Return a note on the last series after `period` that can't be restored, if any."""
        usable = self.usable
        unusable = [
            series
            for name, series in self.series.items()
            if name not in usable and name > period.series[-1].name
        ]
        if not unusable:
            return []
        revision = max(unusable[-1].head.revision, period.last_revision)
        return [
            f"Later changes of keys or users, up to revision {revision}, "
            "are stored without the snapshot or the head that they need."
        ]

    def _at_revision(self, revision: int) -> Moment:
        periods = [
            period
            for period in self.periods
            if period.first_revision <= revision <= period.last_revision
        ]
        if not periods:
            raise NotRestorable(
                f"revision {revision} is not in the backup, "
                f"{self._describe_nearest_revisions(revision)}"
            )
        _require_one_timeline(periods, f"revision {revision} is in")
        for period in reversed(periods):
            if period.snapshots[0].revision <= revision:
                return period.at_revision(revision)
        later = periods[0].snapshots[0]
        note = (
            f"Revision {revision} comes from the history in a later snapshot. The time, the users "
            "and the leases are that snapshot's."
        )
        return Moment(periods[0], later, revision, later.time, notes=(note,))

    def _at_time(self, time: float) -> Moment:
        """Return the moment at a Unix time, which must not be after the newest period's end.

        A time occurs twice if the clock was set back. The later series is then chosen, because it
        has the corrected clock."""
        matches = self._series_at(time)
        if not matches or time > self.newest().end:
            raise NotRestorable(self._describe_missing_time(time))
        _require_one_timeline([period for period, _ in matches], f"{time_text(time)} is in")
        *earlier_matches, (period, position) = matches
        moment = period.at_time(time, position)
        series = period.series[position]
        if _was_clock_set_back([series, *self._series_after(period, position)]):
            note = "The clock was set back after this was recorded, so the time may be wrong."
            return replace(
                moment, time=min(moment.time, series.end.time), notes=(*moment.notes, note)
            )
        if earlier_matches:
            other, other_position = earlier_matches[-1]
            if other.at_time(time, other_position).revision != moment.revision:
                note = (
                    "This time was recorded twice, probably because the clock was set back. "
                    "The later recording is used."
                )
                return replace(moment, notes=(*moment.notes, note))
        return moment

    def _series_at(self, time: float) -> list[tuple[Period, int]]:
        """Return the period and the position of each series that covers `time`.

        If no series does, `time` may lie in a pause between two series. Then return the series
        before the pause, unless the pause is one of the period's `gaps`."""
        inside = []
        between = []
        for period in self.periods:
            is_gap = any(since < time < until for since, until in period.gaps)
            for position, series in enumerate(period.series):
                start = series.start if position else series.snapshots[0].time
                is_continued = series is not period.series[-1] and not is_gap
                if start <= time <= series.end.time:
                    inside.append((period, position))
                elif (
                    is_continued
                    and max(period.start, series.end.time) <= time
                    and all(time < later.start for later in self._series_after(period, position))
                ):
                    between.append((period, position))
        return inside or between

    def _series_after(self, period: Period, position: int) -> Iterator[Series]:
        """Yield the series that follow `period.series[position]`, also those of later periods."""
        yield from period.series[position + 1 :]
        last = period.series[-1].name
        for later in self.periods[self.periods.index(period) + 1 :]:
            if later.target == period.target:
                yield from (
                    series for series in later.series if series.origin and series.name > last
                )

    def _describe_missing_time(self, time: float) -> str:
        """Return the error message for a time that can't be restored."""
        text = f"{time_text(time)} is not in the backup, which"
        end = self.periods[-1].end
        if time > end:
            return f"{text} ends at {time_text(end)}"
        edges: list[float] = []
        for period in self.periods:
            edges += [period.start, period.end]
            for gap in period.gaps:
                edges += gap
        before = max((edge for edge in edges if edge < time), default=None)
        after = min(edge for edge in edges if edge >= time)
        if before is None:
            return f"{text} begins at {time_text(after)}"
        return f"{text} has a gap from {time_text(before)} to {time_text(after)}"

    def _describe_nearest_revisions(self, revision: int) -> str:
        """Return the end of the error message for a revision that can't be restored."""
        ends = [
            end for period in self.periods for end in (period.first_revision, period.last_revision)
        ]
        before = max((end for end in ends if end < revision), default=0)
        after = min((end for end in ends if end > revision), default=0)
        if before and after:
            return f"which has a gap between revisions {before} and {after}"
        if after:
            return f"which begins at revision {after}"
        return f"which ends at revision {before}"


class SeveralTimelines(NotRestorable):
    """Several timelines have the requested state. The newest may be that of a member that has lost
    its data, so only a person can choose. `periods` has one period of each timeline."""

    def __init__(self, subject: str, periods: Sequence[Period]) -> None:
        self.summary = f"{subject} several timelines"
        self.periods = periods
        ends = "; ".join(
            f"timeline {period.timeline} ends with revision {period.last_revision} at "
            f"{time_text(period.end)}"
            for period in periods
        )
        super().__init__(f"{self.summary} ({ends}): choose a time that only one timeline has")


def _last_of_each_timeline(periods: Sequence[Period]) -> list[Period]:
    return list({(period.target, period.timeline): period for period in periods}.values())


def _require_one_timeline(periods: Sequence[Period], subject: str) -> None:
    last_periods = _last_of_each_timeline(periods)
    if len(last_periods) > 1:
        raise SeveralTimelines(subject, last_periods)


def read_catalog(target: Target) -> Catalog:
    """List a target's periods. That takes three listings, and one small request per series, however
    many changes there are. Raises `TargetError`."""
    snapshots: dict[str, dict[StoredSnapshot, bool]] = {}
    for snapshot, is_whole in format.list_snapshots(target).items():
        snapshots.setdefault(snapshot.series, {})[snapshot] = is_whole
    recorded = format.list_series_in(target, format.USERS)
    origins = {origin.series: origin for origin in format.list_origins(target)}
    names = {*snapshots, *origins}
    # A series without a head counts only if it has recorded a change. Otherwise it may just be
    # starting, because its first users files are written before its head.
    for name in recorded - names:
        files = format.list_users(target, name)
        has_changed_users = any(file.index and not file.is_copy for file in files)
        if has_changed_users or _end_in_names(target, name, format.BEGINNING).revision:
            names.add(name)

    def read(name: str) -> Series:
        return _read_series(target, name, origins.get(name), snapshots.get(name, {}))

    with ThreadPoolExecutor(PARALLEL_READS) as pool:
        series = {stored.name: stored for stored in pool.map(read, sorted(names))}
    return catalog_of(target, series)


def catalog_of(target: Target, series: Mapping[str, Series]) -> Catalog:
    """Build a catalog by joining series into periods. `series` must be sorted by number."""
    continued = set()  # the series that another series continues from their end
    for child in series.values():
        origin = child.origin
        if origin and origin.parent in series and series[origin.parent].end <= origin.parent_end:
            continued.add(origin.parent)
    candidates = [period_up_to(target, series, name) for name in series if name not in continued]
    periods = [period for period in candidates if period is not None]
    # Order the timelines by their last series, and the periods of a timeline by revision.
    last_series = {period.timeline: period.series[-1].name for period in periods}
    periods.sort(key=lambda period: (last_series[period.timeline], period.last_revision))
    return Catalog(target, tuple(periods), series)


def period_up_to(target: Target, series: Mapping[str, Series], name: str) -> Period | None:
    """Return the period that ends with the series `name`, or None if it has no snapshot."""
    if name not in series:
        return None
    path = [series[name]]
    while origin := path[-1].origin:
        parent = series.get(origin.parent)
        if parent is None:
            break
        end = origin.parent_end
        # Cut the parent at the point where its child began, because the parent's runner may have
        # recorded more after that.
        if parent.end != end:
            head = replace(parent.head, revision=end.revision, time=end.time)
            kept = (
                snapshot
                for snapshot in parent.snapshots
                if snapshot.revision <= end.revision and snapshot.time <= end.time
            )
            parent = replace(parent, head=head, snapshots=tuple(kept))
        path.append(parent)
    while path and not path[-1].snapshots:
        path.pop()
    return Period(target, tuple(reversed(path))) if path else None


def _read_series(
    target: Target, name: str, origin: Origin | None, snapshots: Mapping[StoredSnapshot, bool]
) -> Series:
    """Read the head of a series, and return the series. A missing or damaged head is derived from
    the names of the series' files. `snapshots` says whether each snapshot has its full size."""
    whole = tuple(snapshot for snapshot, is_whole in snapshots.items() if is_whole)
    truncated = tuple(snapshot for snapshot in snapshots if snapshot not in whole)
    problems = [f"{snapshot.name} is damaged: its size is wrong" for snapshot in truncated]
    try:
        if origin:
            head = format.read_head(target, origin)
            return Series(name, origin, head, whole, tuple(problems), truncated)
        head_problem = f"{format.HEADS}/{name} is missing in {target.url}"
    except Damaged as error:
        head_problem = str(error)
    start = format.BEGINNING
    if origin:
        start = origin.parent_end if origin.parent else origin.start
    end = _end_in_names(target, name, start)
    users_files = max((file.index + 1 for file in format.list_users(target, name)), default=0)
    if origin or end.revision or users_files:
        problems.append(head_problem)
    head = Head(end.revision, end.time, users_files=users_files)
    return Series(name, origin, head, whole, tuple(problems), truncated)


def _end_in_names(target: Target, series: str, end: Point) -> Point:
    """Advance `end` to the last revision that a file of changes or of the index has in its name.
    The changes may be lost, but the cluster did have that revision."""
    for file in format.list_changes(target, series, also_damaged=True):
        end = Point(file.last, file.first_time_ms)
    for part in format.list_index(target, series, end.revision):
        end = Point(part.last, end.time_ms)
    return end
