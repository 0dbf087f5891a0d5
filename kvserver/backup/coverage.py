"""Decides what a backup can restore, from its catalog and the losses that checks have noted.

The console, the runner and kvctl base all their statements about a backup on `coverage_of`. The
terms are defined in `__init__.py`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from kvserver.backup import format
from kvserver.backup.catalog import Catalog, Period
from kvserver.backup.errors import Damaged
from kvserver.backup.format import Loss, Point, StoredSnapshot, time_text
from kvserver.backup.restore import copies_around


@dataclass(frozen=True, slots=True)
class Extent:
    """A part of a period, from the Unix time `start` to `end`. Either all its revisions and its
    times except the `gaps` can be restored, or it is lost."""

    period: Period
    start: float
    end: float
    first_revision: int
    last_revision: int
    is_lost: bool = False

    @property
    def gaps(self) -> list[tuple[float, float]]:
        return [gap for gap in self.period.gaps if self.start <= gap[0] < self.end]

    def __str__(self) -> str:
        return f"{time_text(self.start)} to {time_text(self.end)}"


@dataclass(frozen=True, slots=True)
class Coverage:
    extents: Sequence[Extent]
    """In the order of the catalog's periods, so the newest is last."""
    losses: Sequence[Loss]
    damage: str
    """Why the newest state can't be restored with its keys and users, or "" if it can."""

    @property
    def restorable(self) -> list[Extent]:
        return [extent for extent in self.extents if not extent.is_lost]

    @property
    def until(self) -> float:
        """The newest restorable Unix time; 0 if there is none."""
        return self.restorable[-1].end if self.restorable else 0.0

    @property
    def lost_text(self) -> str:
        """A sentence that names the last lost extents, or ""."""
        lost = [f"from {extent}" for extent in self.extents if extent.is_lost]
        more = f" and {len(lost) - 3} more before that" if len(lost) > 3 else ""
        return f"The time {', '.join(lost[-3:])}{more} can't be restored." if lost else ""


def coverage_of(
    catalog: Catalog, unstored: Iterable[Loss] = (), *, lists_all: bool = False
) -> Coverage:
    """Return what can be restored. `unstored` are losses that aren't noted in the target.

    This lists the changes that the newest state needs, or with `lists_all` all changes, so it also
    finds missing files that no check has noted yet. Raises `TargetError`."""
    noted = [*format.list_losses(catalog.target), *unstored]
    losses = [loss for loss in noted if loss.series in catalog.series]
    for period in catalog.periods:
        losses = [loss for loss in losses if not period.has_regained(loss)]
        if lists_all:
            for snapshot, until in period.stretches:
                losses += period.loss_between(snapshot, until)
        elif period is catalog.periods[-1] and (intact := intact_snapshots(period, losses)):
            losses += period.loss_between(intact[-1], period.last_revision)
    extents: list[Extent] = []
    for period in catalog.periods:
        earlier = [one for one in extents if one.period.timeline == period.timeline]
        extents += _lost_before(period, losses, earlier[-1].period if earlier else None)
        extents += _extents(period, losses, max((one.last_revision for one in earlier), default=0))
    return Coverage(extents, losses, _newest_damage(catalog, extents, losses))


def intact_snapshots(period: Period, losses: Iterable[Loss]) -> list[StoredSnapshot]:
    damaged = {loss.object_name for loss in losses}
    return [snapshot for snapshot in period.snapshots if snapshot.name not in damaged]


def _lost_before(period: Period, losses: Sequence[Loss], previous: Period | None) -> list[Extent]:
    """Return the time that missing snapshots would restore between `previous` and `period`."""
    after = previous.series[-1].name if previous else ""
    times = [
        loss.end.time
        for loss in losses
        if loss.is_of_first_snapshot and after < loss.series <= period.series[-1].name
        if format.timeline_of(loss.series) == period.timeline and loss.end.time < period.start
    ]
    return [Extent(period, min(times), period.start, 0, 0, is_lost=True)] if times else []


def _extents(period: Period, losses: Sequence[Loss], earlier_revision: int) -> Iterator[Extent]:
    """Divide a period at its losses. `earlier_revision` is where the earlier periods end."""
    names = {series.name for series in period.series}
    ends = sorted(loss.end for loss in losses if loss.series in names and loss.ends_changes)
    first = period.snapshots[0]
    # A restore takes a revision from the history in a snapshot only if no earlier period has it.
    first_revision = min(max(period.first_revision, earlier_revision + 1), first.revision)
    reached = Point.at(first_revision - 1, period.start)
    last = period.series[-1].end
    for snapshot in intact_snapshots(period, losses):
        start = period.start
        if snapshot != first:
            if snapshot.revision <= reached.revision:
                continue
            start = snapshot.time
            first_revision = snapshot.revision
            yield _lost(period, reached, Point.at(first_revision - 1, start))
        reached = next((end for end in ends if snapshot.revision <= end.revision), last)
        end_time = next((gap[0] for gap in period.gaps if gap[0] < reached.time < gap[1]), None)
        reached = Point.at(reached.revision, end_time) if end_time else reached
        yield Extent(period, start, max(start, reached.time), first_revision, reached.revision)
    if reached.revision < last.revision:
        yield _lost(period, reached, last)


def _lost(period: Period, after: Point, until: Point) -> Extent:
    start = min(after.time, until.time)
    return Extent(period, start, until.time, after.revision + 1, until.revision, is_lost=True)


def _newest_damage(catalog: Catalog, extents: Sequence[Extent], losses: Sequence[Loss]) -> str:
    unusable = [series.name for series in catalog.cut_off] + [loss.series for loss in losses]
    if max(unusable, default="") > max(catalog.usable, default=""):
        return "the snapshot or the head that the last changes need is missing or truncated"
    if not extents:
        return ""
    period = extents[-1].period
    if extents[-1].is_lost:
        names = {series.name for series in period.series}
        causes = [loss for loss in losses if loss.series in names and loss.end.time_ms]
        return str(max(causes, key=lambda loss: loss.end))
    try:
        copies = {file.name for file in copies_around(*period.newest_users_files())}
    except Damaged as error:
        return str(error)
    return next((str(loss) for loss in losses if loss.object_name in copies), "")
