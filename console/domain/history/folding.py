"""Merges ("folds") repeated changes into one row of the History and Watch pages.

A key that changes every few seconds would otherwise fill the page. So changes of the same kind
(create, change or delete) to the same key share a row.

The row has a line for each field that any of its changes modified, so an important edit stays
visible among later status updates. Fields that change very often, such as a timestamp, are called
heartbeats and are listed last."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import chain

from console.domain.history.changes import Line, lines_of
from console.domain.history.timeline import TimelineEntry

RARE_TIMES_MAX = 3
"""Fields with at most this many changes count as equally rare, and are listed newest first."""
HEARTBEAT_TIMES_MIN = 10
"""A field that has changed this many times in one row counts as a heartbeat, and is listed last."""
STATUS_FIELDS = ("status.", "metadata.")
"""Fields that usually report the effects of a change. Only heartbeats are listed after them."""
FOLDER_ROWS_MAX = 8
LINES_MAX = 2000
PROCESSOR_SECONDS_MAX = 6.0
"""The processor time after which a list ends early. Each folded change costs a comparison, and
five minutes of heartbeats from 100 Kubernetes nodes take about four seconds."""


@dataclass(slots=True)
class Fold:
    """A row that stands for `times` changes. `entry` is the newest change, and `since` is the
    revision of the oldest change. `places` maps each changed field or word (`Line.place`) to the
    lines that describe its changes, newest first."""

    entry: TimelineEntry
    places: dict[object, list[Line]]
    since: int
    times: int = 1

    @classmethod
    def of(cls, entry: TimelineEntry) -> Fold:
        """Create the row for one revision.

        The row has lines that describe the changed values, except in two cases:

        - The revision only created several keys: there are no lines.
        - It only deleted several keys: there is just a remark if the first key had a lease."""
        lines = []
        if entry.is_one_key or entry.verb == "changed":
            lines = [line for event in entry.sample for line in lines_of(event)]
        elif entry.verb == "deleted":
            lines = [line for line in lines_of(entry.sample[0]) if line.remark]
        return cls(entry, {line.place: [line] for line in lines}, entry.revision)

    def absorb(self, older: Fold) -> None:
        """Merge an older row into this row. The rows may be about different keys."""
        self.times += older.times
        self.since = min(self.since, older.since)
        for place, lines in older.places.items():
            self.places[place] = _joined(self.places.get(place, []), lines)

    @property
    def lines(self) -> list[Line]:
        """All lines: the rare changes first, and heartbeats last."""
        return sorted(chain.from_iterable(self.places.values()), key=_display_order)

    @property
    def line_count(self) -> int:
        return sum(map(len, self.places.values()))

    @property
    def has_only_heartbeats(self) -> bool:
        return bool(self.places) and self.lines[0].times >= HEARTBEAT_TIMES_MIN

    @property
    def key_count(self) -> int:
        return max(self.entry.count, len({lines[0].key for lines in self.places.values()}))


def _joined(newer: list[Line], older: list[Line]) -> list[Line]:
    """Concatenate two lists of lines about the same field. The last line of `newer` and the first
    line of `older` become one line if `Line.continues` allows it."""
    if not newer or not newer[-1].continues(older[0]):
        return newer + older
    times = newer[-1].times + older[0].times
    merged = replace(newer[-1], times=times, first_old=older[0].first_old)
    return [*newer[:-1], merged, *older[1:]]


def _display_order(line: Line) -> tuple[bool, bool, int, int]:
    is_heartbeat = line.times >= HEARTBEAT_TIMES_MIN
    is_status = line.difference is not None and line.difference.path.startswith(STATUS_FIELDS)
    return is_heartbeat, is_status, max(line.times, RARE_TIMES_MAX), -line.revision


class Timeline:
    """Collects up to `rows_max` rows, newest first. Only one thread may use it.

    If `folds` is true, changes of the same kind to the same key share a row. If `folds_folders` is
    also true, a folder with more than FOLDER_ROWS_MAX such rows gets a single row instead. That
    keeps Kubernetes' pods and events from filling a page."""

    def __init__(self, rows_max: int, *, folds: bool, folds_folders: bool = False) -> None:
        self.rows: list[Fold] = []
        self._rows_max = rows_max
        self._folds = folds
        self._folds_folders = folds_folders
        self._key_rows: dict[tuple[bytes, str], dict[bytes, Fold]] = defaultdict(dict)
        self._folder_rows: dict[tuple[bytes, str], Fold] = {}
        self._deadline = time.thread_time() + PROCESSOR_SECONDS_MAX

    def extend(self, entries: Iterable[TimelineEntry]) -> int:
        """Add older entries until the timeline is full. Their events must include the previous
        values. Return the revision of the first entry that wasn't added, or 0 if all were added."""
        for entry in entries:
            if self.rows and self._is_exhausted():
                return entry.revision
            if row := self._row_for(entry):
                row.absorb(Fold.of(entry))
            elif len(self.rows) < self._rows_max:
                self._append(Fold.of(entry))
            else:
                return entry.revision
        return 0

    def _is_exhausted(self) -> bool:
        lines = sum(row.line_count for row in self.rows)
        return lines >= LINES_MAX or time.thread_time() > self._deadline

    def _row_for(self, entry: TimelineEntry) -> Fold | None:
        if not entry.is_one_key:
            return None
        group = (entry.folder, entry.verb)
        return self._folder_rows.get(group) or self._key_rows[group].get(entry.first)

    def _append(self, row: Fold) -> None:
        self.rows.append(row)
        if not self._folds or not row.entry.is_one_key:
            return
        group = (row.entry.folder, row.entry.verb)
        siblings = self._key_rows[group]
        siblings[row.entry.first] = row
        if self._folds_folders and len(siblings) > FOLDER_ROWS_MAX:
            newest, *older_rows = siblings.values()
            for older in older_rows:
                newest.absorb(older)
                self.rows.remove(older)
            self._folder_rows[group] = newest
