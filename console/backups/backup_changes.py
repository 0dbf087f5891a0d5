"""Reads past changes from a connection's continuous backup, as the entries of History.

The functions raise `BackupError` or `OSError` if the backup can't be read."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from itertools import groupby

from console.backups import continuous_backup
from console.cluster_api import conversion
from console.cluster_api.events import BYTES_MAX
from console.domain.history.timeline import TimelineEntry
from console.domain.records import Event, Key
from console.models import Cluster
from kvserver.backup import CREATE, DELETE, ChangeLog, Entry, NotRestorable, Period, Position

VALUES_SECONDS = 0.08
"""The CPU time of each step in which a list reads values. It links to the changes that are left."""
WAIT_FACTOR = 10
"""A step may take this many times its CPU time."""
LISTED_SNAPSHOT_BYTES_MAX = 8 * 1024 * 1024
"""A list doesn't download a larger snapshot for a previous version."""


@dataclass(frozen=True, slots=True)
class Timeline:
    """One history of the cluster's data. `name` identifies it in a URL, and `earlier` is the name
    of the timeline before it, or ""."""

    name: str
    earlier: str
    is_newest: bool
    end: datetime
    log: ChangeLog


@dataclass(frozen=True, slots=True)
class StoredRevision:
    """The wanted changes of one revision, in the order of its request."""

    entries: Sequence[Entry]

    @property
    def number(self) -> int:
        return self.entries[0].revision

    def summary(self, versions: Versions) -> TimelineEntry:
        summary = TimelineEntry(self.number, self.entries[0].key, self.entries[0].key)
        for entry in self.entries:
            summary.add(versions.event(entry))
        return summary


@dataclass(frozen=True, slots=True)
class Versions:
    """The versions that some changes wrote and replaced, as far as they were read."""

    written: dict[Position, Key]
    replaced: dict[Position, Key]

    def event(self, entry: Entry) -> Event:
        position = entry.key, entry.revision
        now = self.written.get(position)
        if now is None and entry.kind != DELETE:
            now = Key(
                key=entry.key,
                value=None,
                create_revision=entry.revision if entry.kind == CREATE else 0,
                mod_revision=entry.revision,
                version=0,
                lease=0,
            )
        return Event(entry.revision, entry.key, now is None, now, self.replaced.get(position))


def open_timeline(cluster: Cluster, name: str) -> Timeline:
    """Open a timeline; the newest one if `name` is empty. Raises `NotRestorable` if there is no
    such timeline."""
    timelines: dict[str, list[Period]] = {}
    for period in continuous_backup.required_periods(cluster):
        timelines.setdefault(f"{period.cluster_id:x}-{period.timeline}", []).append(period)
    names = list(timelines)
    name = name or names[-1]
    if name not in timelines:
        raise NotRestorable("this part of the backup has been deleted")
    earlier = ["", *names][names.index(name)]
    # Two targets can have the same name, if the connection has led to another cluster in between.
    periods = [one for one in timelines[name] if one.target is timelines[name][-1].target]
    end = datetime.fromtimestamp(periods[-1].end, UTC)
    return Timeline(name, earlier, name == names[-1], end, ChangeLog(periods))


def revisions_of(entries: Iterable[Entry]) -> list[StoredRevision]:
    """Group entries that are sorted newest first."""
    groups = groupby(entries, lambda entry: entry.revision)
    return [StoredRevision(list(group)[::-1]) for _, group in groups]


def timer(cpu_seconds: float) -> Callable[[], bool]:
    """Return a function that says whether this thread has used `cpu_seconds` since this call, or
    has waited long for an object store."""
    cpu_deadline = time.thread_time() + cpu_seconds
    deadline = time.monotonic() + WAIT_FACTOR * cpu_seconds
    return lambda: time.thread_time() > cpu_deadline or time.monotonic() > deadline


def read_versions(log: ChangeLog, entries: Sequence[Entry], *, is_list: bool) -> Versions:
    """Read what `entries` wrote and replaced, as far as it fits in memory. A list also leaves out
    the versions that take long to find."""
    time_limit = partial(timer, VALUES_SECONDS if is_list else math.inf)
    written = _written(log, entries, time_limit())
    replaced = log.previous(
        _comparable(entries, written),
        time_limit=time_limit,
        snapshot_bytes_max=LISTED_SNAPSHOT_BYTES_MAX if is_list else math.inf,
    )
    return Versions(
        written, {position: conversion.key(kv, has_value=True) for position, kv in replaced.items()}
    )


def replaced_keys(log: ChangeLog, entries: Iterable[Entry]) -> list[Key]:
    """Return the versions that the changes of one revision replaced, sorted by key."""
    return [conversion.key(kv, has_value=True) for _, kv in sorted(log.previous(entries).items())]


def _written(
    log: ChangeLog, entries: Sequence[Entry], gives_up: Callable[[], bool]
) -> dict[Position, Key]:
    written = {}
    size_bytes = 0
    for part in log.values(entries):
        for position, kv in part.items():
            written[position] = conversion.key(kv, has_value=True)
            size_bytes += len(kv.value)
        if size_bytes > BYTES_MAX or gives_up():
            break
    return written


def _comparable(entries: Sequence[Entry], written: dict[Position, Key]) -> list[Entry]:
    return [one for one in entries if one.kind == DELETE or (one.key, one.revision) in written]
