"""Deletes the snapshots and changes that a retention policy no longer needs."""

from __future__ import annotations

import math
from dataclasses import dataclass

from kvserver.backup import format
from kvserver.backup.catalog import Catalog, read_catalog
from kvserver.backup.errors import Damaged
from kvserver.backup.format import StoredSnapshot
from kvserver.backup.target import PARTIAL, Target

ABANDONED_SECONDS = 86400.0
"""The age at which a series without a snapshot is deleted. Until then, its first snapshot may still
be on its way."""


@dataclass(frozen=True, slots=True)
class Retention:
    """What to keep; 0 means no limit. The newest restorable moment is always kept."""

    seconds: float = 0.0
    """Every moment of this recent time stays restorable, unless `snapshots` is exceeded."""
    snapshots: int = 0
    """The maximum number of snapshots."""


def expired(catalog: Catalog, retention: Retention, now: float) -> list[StoredSnapshot]:
    """Return the snapshots that are no longer needed, oldest first."""
    cutoff = now - retention.seconds if retention.seconds else 0.0
    needed = set()
    for period in catalog.periods:
        # A snapshot is needed for the time until the next one.
        ends: list[float] = [later.time for later in period.snapshots[1:]]
        ends.append(max(period.head.time, period.snapshots[-1].time))
        needed |= {s for s, end in zip(period.snapshots, ends, strict=True) if end >= cutoff}
    needed &= set(catalog.snapshots[-retention.snapshots :])
    needed |= {period.snapshots[-1] for period in catalog.periods[-1:]}
    return [snapshot for snapshot in catalog.snapshots if snapshot not in needed]


def apply_retention(target: Target, retention: Retention, now: float) -> list[StoredSnapshot]:
    """Delete what `retention` doesn't keep, and return the deleted snapshots. If it is interrupted,
    all listed periods are still complete. Raises `TargetError`."""
    catalog = read_catalog(target)
    old = expired(catalog, retention, now)
    for snapshot in old:
        target.delete(snapshot.name)
    for period in catalog.periods:
        if kept := [snapshot for snapshot in period.snapshots if snapshot not in old]:
            _delete_changes(target, period.series, up_to=kept[0].revision)
        else:
            _delete_series(target, period.series)
    for series in set(format.list_heads(target)) - {period.series for period in catalog.periods}:
        if _is_abandoned(target, series, now):
            _delete_series(target, series)
    for folder in (format.SNAPSHOTS, format.HEADS):
        _delete_partial_files(target, folder, before=now - ABANDONED_SECONDS)
    return old


def _is_abandoned(target: Target, series: str, now: float) -> bool:
    try:
        return format.read_head(target, series).time < now - ABANDONED_SECONDS
    except Damaged:
        return False


def _delete_changes(target: Target, series: str, up_to: float) -> None:
    for file in format.list_changes(target, series):
        if file.last > up_to:
            return
        target.delete(file.name)


def _delete_series(target: Target, series: str) -> None:
    _delete_changes(target, series, up_to=math.inf)
    _delete_partial_files(target, f"{format.CHANGES}/{series}", before=math.inf)
    target.delete(f"{format.HEADS}/{series}")


def _delete_partial_files(target: Target, folder: str, before: float) -> None:
    for name in target.list(folder):
        if (found := PARTIAL.fullmatch(name)) and int(found[1]) < before:
            target.delete(name)
