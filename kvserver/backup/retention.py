"""Deletes the expired parts of a backup, and whole timelines on request.

`apply_retention` first deletes expired snapshots, then the objects that only those snapshots
needed. It skips a timeline in which it finds a needed object missing or damaged. A missing snapshot
looks like an expired one to a check, so retention also notes that loss.

The terms are defined in `__init__.py`."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import pairwise

from kvserver.backup import format
from kvserver.backup.catalog import Catalog, Series, catalog_of, read_catalog
from kvserver.backup.checks import is_intact, missing_snapshots, note_losses
from kvserver.backup.errors import Damaged, NotRestorable, TargetError
from kvserver.backup.format import Loss, Point, StoredSnapshot, UsersFile, time_text
from kvserver.backup.target import PARTIAL, Target
from kvserver.errors import BackupError

ABANDONED_SECONDS = 86400.0
"""The age at which a series without a snapshot is deleted. Until then, its first snapshot may still
be uploading."""
STOPPED_SECONDS = 60.0
"""A runner counts as stopped if its head hasn't advanced for this long."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Retention:
    """What to keep; 0 means no limit. The last state of each timeline is always kept."""

    seconds: float = 0.0
    """How far back every moment stays restorable. The limit `snapshots` takes precedence."""
    snapshots: int = 0
    """The maximum number of snapshots."""
    snapshots_min: int = 0
    """How many of the newest snapshots the limit `seconds` doesn't delete."""


def _latest_times(catalog: Catalog, now: float) -> dict[str, float]:
    """Return the time from which retention counts the age of each snapshot and series, by name.

    An object never counts as older than its predecessors, even if the clock was set back.
    Predecessors with a time in the future are ignored."""
    latest: dict[str, float] = {}
    floor = 0.0
    for name, series in catalog.series.items():
        snapshot_times = [(snapshot.name, snapshot.time) for snapshot in series.snapshots]
        for key, time in [*snapshot_times, (name, series.end.time)]:
            latest[key] = max(floor, time)
            if time <= now + 1:  # a snapshot's time is rounded up
                floor = latest[key]
    return latest


def _protected_timelines(
    catalog: Catalog, is_recent: Callable[[str], bool]
) -> tuple[set[int], list[Loss]]:
    """Return the timelines whose recent or last changes can't be restored because an object is
    missing, and a loss for each missing snapshot.

    Retention deletes nothing of these timelines: if the object is put back, a restore may need any
    of their other objects."""
    protected = set()
    losses = list(missing_snapshots(catalog))
    cut_off = {series.name for series in catalog.cut_off}
    for name in cut_off:
        timeline = format.timeline_of(name)
        later = (period for period in catalog.periods if period.series[-1].name > name)
        is_last = all(period.timeline != timeline for period in later)
        if is_recent(name) or is_last:
            protected.add(timeline)
    for period in catalog.periods:
        series = period.series[0]
        first = period.snapshots[0]
        # When retention deletes a snapshot, it also deletes the changes up to the next snapshot,
        # except the last change of users. If more is left, an earlier snapshot has gone missing.
        if is_recent(first.name) and series.head.revision and not period.has_first_snapshot:
            changes = next(format.list_changes(catalog.target, series.name), None)
            users = _user_changes_before(catalog.target, series.name, first.revision)
            if len(users) > 1 or (series.origin and series.origin.parent in cut_off):
                protected.add(period.timeline)
            if changes and changes.last <= first.revision:
                protected.add(period.timeline)
                if series.origin:
                    losses.append(Loss(series.name, Point(0, changes.first_time_ms)))
    return protected, [loss for loss in losses if format.timeline_of(loss.series) in protected]


def _note_missing_snapshots(target: Target, losses: list[Loss], now: float) -> None:
    with suppress(TargetError):  # a full target needs the retention most
        noted = {loss.series for loss in format.list_losses(target) if loss.is_of_first_snapshot}
        note_losses(target, [loss for loss in losses if loss.series not in noted], now)


@lru_cache
def _is_intact(target: Target, snapshot: StoredSnapshot, _hour: float) -> bool:
    """`_hour` is part of the cache key: retention may run every minute, but the check runs once an
    hour."""
    return is_intact(target, snapshot)


def apply_retention(
    target: Target,
    retention: Retention,
    now: float,
    count_max: int | None = None,
    owners: Collection[int] = (),
) -> list[StoredSnapshot]:
    """Delete the objects that `retention` doesn't keep, and return the deleted snapshots.

    At most `count_max` snapshots are deleted, oldest first. Raises `TargetError` if the target
    fails. Even then, everything that the catalog still lists can be restored.

    With `owners`, nothing is deleted unless the newest backup has one of these cluster IDs. A
    restored cluster may have taken over the target, with a longer retention."""
    # Base all decisions on one listing, because an object can go missing at any time.
    catalog = read_catalog(target)
    if owners and catalog.periods and catalog.newest().cluster_id not in owners:
        return []
    latest = _latest_times(catalog, now)

    def is_recent(name: str) -> bool:
        return not retention.seconds or latest[name] >= now - retention.seconds

    needed = _recent_snapshots(catalog, is_recent)
    if retention.snapshots_min:
        needed.update(catalog.snapshots[-retention.snapshots_min :])
    if retention.snapshots:
        needed &= set(catalog.snapshots[-retention.snapshots :])
    last_periods = {period.timeline: period for period in catalog.periods}
    needed.update(period.snapshots[-1] for period in last_periods.values())
    protected, losses = _protected_timelines(catalog, is_recent)
    if losses:
        _note_missing_snapshots(target, losses, now)
    old = [snapshot for snapshot in catalog.snapshots if snapshot not in needed]
    expiring = {format.timeline_of(snapshot.series) for snapshot in old}
    for timeline in protected & expiring:
        log.warning(
            "not deleting expired backups of timeline %d, because one of its objects is missing",
            timeline,
        )
    for timeline in (expiring - protected) & last_periods.keys():
        # Check the snapshots that stay: if one is damaged, a restore needs its predecessor.
        bases = _kept_after_deleted(catalog, timeline, needed)
        try:
            for kept in (*bases, last_periods[timeline].snapshots[-1]):
                if not _is_intact(target, kept, now // 3600):
                    raise Damaged(f"{kept.name} is damaged")
        except BackupError as error:
            log.warning("not deleting expired backups of timeline %d: %s", timeline, error)
            protected.add(timeline)
    deletable = [
        snapshot for snapshot in old if format.timeline_of(snapshot.series) not in protected
    ]
    old = deletable[:count_max]
    # A truncated snapshot is in no period. It expires with the snapshots that follow it.
    last_deleted = {format.timeline_of(snapshot.series): snapshot for snapshot in old}
    for name, series in catalog.series.items():
        if later := last_deleted.get(format.timeline_of(name)):
            old += [snapshot for snapshot in series.truncated if snapshot < later]
    for snapshot in old:
        target.delete(snapshot.name)
        when = time_text(snapshot.time)
        log.info("deleted the snapshot of revision %d from %s", snapshot.revision, when)
    _delete_unneeded_objects(catalog, old, protected, now, retention.seconds)
    return old


def _recent_snapshots(catalog: Catalog, is_recent: Callable[[str], bool]) -> set[StoredSnapshot]:
    """Return the snapshots that are needed to restore recent moments. A snapshot is needed for all
    moments until the next snapshot, or until the end of its period."""
    recent = set()
    for period in catalog.periods:
        ends = [snapshot.name for snapshot in period.snapshots[1:]]
        ends.append(period.series[-1].name)
        for snapshot, end in zip(period.snapshots, ends, strict=True):
            if is_recent(end):
                recent.add(snapshot)
    return recent


def _kept_after_deleted(
    catalog: Catalog, timeline: int, needed: set[StoredSnapshot]
) -> list[StoredSnapshot]:
    """Return the `needed` snapshots of a timeline whose predecessors will be deleted."""
    snapshots = []
    for period in catalog.periods:
        if period.timeline == timeline:
            for earlier, later in pairwise(period.snapshots):
                if earlier not in needed and later in needed:
                    snapshots.append(later)
    return snapshots


def _delete_unneeded_objects(
    catalog: Catalog, deleted: list[StoredSnapshot], protected: set[int], now: float, seconds: float
) -> None:
    """Delete abandoned objects, and the objects that only the `deleted` snapshots needed. The
    `protected` timelines are skipped. What is younger than `seconds` goes only with a deleted
    snapshot, because a missing snapshot may need it."""
    target = catalog.target
    remaining: dict[str, Series] = {}
    for name, series in catalog.series.items():
        if format.timeline_of(name) not in protected:
            kept = tuple(snapshot for snapshot in series.snapshots if snapshot not in deleted)
            remaining[name] = replace(series, snapshots=kept)
    oldest_needing: dict[str, StoredSnapshot] = {}  # by the name of the series that it needs
    for period in catalog_of(target, remaining).periods:
        first = period.snapshots[0]
        for series in period.series:
            oldest_needing[series.name] = min(first, oldest_needing.get(series.name, first))
    was_restorable = catalog.usable
    were_first = {period.snapshots[0] for period in catalog.periods}
    abandoned_before = now - max(ABANDONED_SECONDS, seconds)
    for name, series in remaining.items():
        is_abandoned = series.head.time < abandoned_before and not series.problems
        if oldest := oldest_needing.get(name):
            if oldest not in were_first or oldest.time < now - seconds:
                _delete_before(target, name, oldest.revision, oldest.compact_revision)
            if any(snapshot.series == name for snapshot in deleted):
                _delete_losses(target, name, before=oldest.revision)
        elif name in was_restorable or is_abandoned:
            delete_series(target, series)
    for folder in (format.SNAPSHOTS, format.HEADS):
        _delete_partial_files(target, folder, before=now - ABANDONED_SECONDS)
    if deleted:  # not every minute, because it lists the whole index of a bucket
        _delete_orphaned_index(catalog)


def _delete_orphaned_index(catalog: Catalog) -> None:
    """Delete the index of series that are gone. Keydeck 0.2.0 deletes a series without it."""
    target = catalog.target
    for series in format.list_series_in(target, format.INDEX) - catalog.series.keys():
        if not any(format.list_changes(target, series, also_damaged=True)):
            _delete_index(target, series, math.inf)


def _is_being_recorded(catalog: Catalog, now: float) -> bool:
    heads = [series.head for series in catalog.series.values() if series.origin]
    if not heads:
        return False
    return not heads[-1].is_stopped and abs(now - heads[-1].time) < STOPPED_SECONDS


def check_deletable(catalog: Catalog, timeline: int, now: float) -> None:
    """Raise `NotRestorable` if the timeline doesn't exist, is the only timeline, or is still being
    recorded at the Unix time `now`."""
    catalog.of_timeline(timeline)  # fails if there is no such timeline
    if {period.timeline for period in catalog.periods} <= {timeline}:
        raise NotRestorable(
            f"can't delete timeline {timeline}: it is the only timeline in {catalog.target.url}"
        )
    if timeline == catalog.newest().timeline and _is_being_recorded(catalog, now):
        raise NotRestorable(
            f"timeline {timeline} is still being recorded: stop its backup, and wait a minute"
        )


def delete_timeline(target: Target, timeline: int, now: float) -> None:
    """Delete all objects of a timeline. Raises `NotRestorable` if it doesn't exist, is the only
    timeline, or is being recorded at the Unix time `now`. Raises `TargetError` if the target
    fails."""
    catalog = read_catalog(target)
    check_deletable(catalog, timeline, now)
    for series in catalog.of_timeline(timeline).series.values():
        delete_series(target, series)
    target.delete(format.timeline_name(timeline))


def delete_series(target: Target, series: Series) -> None:
    """Delete all objects of a series. Raises `TargetError`."""
    for snapshot in format.list_snapshots(target):
        if snapshot.series == series.name:
            target.delete(snapshot.name)
    _delete_before(target, series.name, math.inf, math.inf)
    _delete_losses(target, series.name, before=math.inf)
    for file in format.list_users(target, series.name):
        target.delete(file.name)
    for folder in (format.CHANGES, format.INDEX, format.COMPACTIONS, format.USERS):
        _delete_partial_files(target, f"{folder}/{series.name}", before=math.inf)
    if series.origin:
        target.delete(series.origin.name)


def _delete_before(target: Target, series: str, revision: float, compacted: float) -> None:
    """Delete the changes, index, compactions and users that are needed only before the oldest kept
    snapshot. That snapshot has `revision` and the compact revision `compacted`."""
    deleted = []
    for file in format.list_changes(target, series, also_damaged=True):
        if file.last > revision:
            break
        target.delete(file.name)
        deleted.append(file)
    if deleted:
        log.info("deleted the changes of revisions %d to %d", deleted[0].first, deleted[-1].last)
    if deleted or revision == math.inf:  # otherwise, save a listing
        _delete_index(target, series, revision)
    for compaction in list(format.list_compactions(target, series)):
        if compaction.revision < compacted:
            target.delete(compaction.name)
    earlier_users = _user_changes_before(target, series, revision)
    if earlier_users:
        needed = earlier_users[-1]
        for users in format.list_users(target, series):
            if users.index < needed.index:
                target.delete(users.name)


def _delete_index(target: Target, series: str, revision: float) -> None:
    for file in format.list_index(target, series):
        if file.last > revision:
            break
        target.delete(file.name)


def _delete_losses(target: Target, series: str, before: float) -> None:
    for loss in format.list_losses(target):
        is_needed = loss.is_of_users and not loss.end.revision and before < math.inf
        if loss.series == series and loss.end.revision < before and not is_needed:
            target.delete(loss.name)


def _user_changes_before(target: Target, series: str, revision: float) -> list[UsersFile]:
    files = format.list_users(target, series)
    return [file for file in files if not file.is_copy and file.until.revision < revision]


def _delete_partial_files(target: Target, folder: str, before: float) -> None:
    for name, _ in list(target.list(folder)):
        parts = PARTIAL.fullmatch(name)
        if parts and int(parts["time"]) < before:
            target.delete(name)
