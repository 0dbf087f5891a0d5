"""Deletes what a retention policy no longer needs, and histories that a person names."""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass

from kvserver.backup import format
from kvserver.backup.catalog import Catalog, Series, read_catalog
from kvserver.backup.errors import NotRestorable
from kvserver.backup.format import StoredSnapshot, time_text
from kvserver.backup.target import PARTIAL, Target

ABANDONED_SECONDS = 86400.0
"""The age at which a series without a snapshot is deleted. Until then, its first snapshot may still
be on its way."""
STOPPED_SECONDS = 60.0

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Retention:
    """What to keep; 0 means no limit. The last state of each history is always kept."""

    seconds: float = 0.0
    """Every moment of this recent time stays restorable, unless `snapshots` is exceeded."""
    snapshots: int = 0
    """The maximum number of snapshots."""


def expired(catalog: Catalog, retention: Retention, now: float) -> list[StoredSnapshot]:
    """Return the snapshots that are no longer needed, oldest first."""
    cutoff = now - retention.seconds if retention.seconds else 0.0
    # An object is no older than those before it, whatever the clock said. Only a time that is still
    # in the future says nothing about later objects.
    latest: dict[str, float] = {}
    floor = 0.0
    for name, series in catalog.series.items():
        for key, time in [*((s.name, s.time) for s in series.snapshots), (name, series.end.time)]:
            latest[key] = max(floor, time)
            floor = latest[key] if time <= now + 1 else floor  # a snapshot's is rounded up
    needed = set()
    for period in catalog.periods:
        ends = [latest[s.name] for s in period.snapshots[1:]] + [latest[period.series[-1].name]]
        needed |= {s for s, end in zip(period.snapshots, ends, strict=True) if end >= cutoff}
    needed &= set(catalog.snapshots[-retention.snapshots :])
    needed.update({period.history: period.snapshots[-1] for period in catalog.periods}.values())
    return [snapshot for snapshot in catalog.snapshots if snapshot not in needed]


def apply_retention(
    target: Target, retention: Retention, now: float, count_max: int | None = None
) -> list[StoredSnapshot]:
    """Delete what `retention` doesn't keep, and return the deleted snapshots: the oldest
    `count_max`. If it is interrupted, all listed periods are still complete. Raises `TargetError`.
    """
    catalog = read_catalog(target)
    listed = {series.name for period in catalog.periods for series in period.series}
    old = expired(catalog, retention, now)[:count_max]
    for snapshot in old:
        target.delete(snapshot.name)
        when = time_text(snapshot.time)
        log.info("deleted the snapshot of revision %d from %s", snapshot.revision, when)
    catalog = read_catalog(target) if old else catalog
    needed_after: dict[str, tuple[int, int]] = {}
    for period in catalog.periods:
        for series in period.series:
            first = period.snapshots[0].revision, period.snapshots[0].compact_revision
            needed_after[series.name] = min(first, needed_after.get(series.name, first))
    for name, series in catalog.series.items():
        if name in needed_after:
            _delete_before(target, name, *needed_after[name])
        elif name in listed or (series.head.time < now - ABANDONED_SECONDS and not series.problems):
            delete_series(target, series)
    for folder in (format.SNAPSHOTS, format.HEADS):
        _delete_partial_files(target, folder, before=now - ABANDONED_SECONDS)
    return old


def is_being_recorded(catalog: Catalog, now: float) -> bool:
    heads = [series.head for series in catalog.series.values() if series.origin][-1:]
    return any(not head.is_stopped and abs(now - head.time) < STOPPED_SECONDS for head in heads)


def delete_history(target: Target, history: int, now: float) -> None:
    """Delete all objects of a history, unless it is the only one or is being recorded at the Unix
    time `now`. Raises `NotRestorable` or `TargetError`."""
    catalog = read_catalog(target)
    found = [
        series for name, series in catalog.series.items() if format.history_of(name) == history
    ]
    if not found:
        raise NotRestorable(f"there is no history {history} in {target.url}")
    if {period.history for period in catalog.periods} <= {history}:
        raise NotRestorable(
            f"history {history} is the only one in {target.url}, and wasn't deleted"
        )
    if history == catalog.newest().history and is_being_recorded(catalog, now):
        raise NotRestorable(
            f"history {history} is still being recorded: stop its backup, and wait a minute"
        )
    for series in found:
        delete_series(target, series)


def delete_series(target: Target, series: Series) -> None:
    for snapshot in format.list_snapshots(target):
        if snapshot.series == series.name:
            target.delete(snapshot.name)
    _delete_before(target, series.name, math.inf, math.inf)
    for file in format.list_users(target, series.name):
        target.delete(file.name)
    for folder in (format.CHANGES, format.COMPACTIONS, format.USERS):
        _delete_partial_files(target, f"{folder}/{series.name}", before=math.inf)
    if series.origin:
        target.delete(series.origin.name)


def _delete_before(target: Target, series: str, revision: float, compacted: float) -> None:
    """Delete the changes, compactions and users that no moment needs, from a snapshot on that has
    `revision` and the compact revision `compacted`."""
    deleted = []
    for file in format.list_changes(target, series, also_damaged=True):
        if file.last > revision:
            break
        target.delete(file.name)
        deleted.append(file)
    if deleted:
        log.info("deleted the changes of revisions %d to %d", deleted[0].first, deleted[-1].last)
    for compaction in list(format.list_compactions(target, series)):
        if compaction.revision < compacted:
            target.delete(compaction.name)
    for users in [f for f in format.list_users(target, series) if f.until.revision < revision][:-1]:
        target.delete(users.name)


def _delete_partial_files(target: Target, folder: str, before: float) -> None:
    for name, _ in list(target.list(folder)):
        if (found := PARTIAL.fullmatch(name)) and int(found[1]) < before:
            target.delete(name)
