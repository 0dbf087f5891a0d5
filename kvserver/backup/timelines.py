"""Describes a backup's timelines to a person who has to choose which one to restore.

The terms are defined in `__init__.py`."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from kvserver.backup import format
from kvserver.backup.catalog import Catalog
from kvserver.backup.errors import Damaged
from kvserver.backup.format import time_text
from kvserver.backup.restore import count_keys


@dataclass(frozen=True, slots=True)
class Timeline:
    number: int
    reason: str
    """Why it began."""
    start: float
    """The first Unix time that is still stored."""
    end: float
    last_revision: int
    keys: int | None
    """The number of keys at its end; None if that state is damaged."""

    def __str__(self) -> str:
        if self.keys is None:
            content = "damaged data"
        elif self.keys == 1:
            content = "1 key"
        else:
            content = f"{self.keys} keys"
        return (
            f"Timeline {self.number}: {time_text(self.start)} to {time_text(self.end)}, ends with "
            f"{content} at revision {self.last_revision}. It began because {self.reason}."
        )


def describe_timeline(catalog: Catalog, number: int) -> Timeline:
    """Describe a timeline. This downloads its last state, to count the keys. Raises `BackupError`
    if the timeline doesn't exist or the download fails."""
    timeline = catalog.of_timeline(number)
    reason = "the backup was started" if number == 1 else "of something that wasn't recorded"
    with suppress(Damaged):
        reason = format.read_reason(catalog.target, number)
    if not timeline.periods:
        series = list(timeline.series.values())
        start = min(one.origin.start.time if one.origin else one.end.time for one in series)
        return Timeline(number, reason, start, series[-1].end.time, series[-1].end.revision, None)
    first = timeline.periods[0]
    last = timeline.periods[-1]
    keys = None
    with suppress(Damaged):
        keys = count_keys(last.at_revision(last.last_revision))
    return Timeline(number, reason, first.start, last.end, last.last_revision, keys)
