"""Reads past changes from a continuous backup, for `history`, `blame`, `log` and `undelete`.

What the backup lacks is reported on standard error. The commands import this module only for
--backup, so that they start faster without it."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice

from kvserver.backup import ChangeLog, Damaged, open_target, read_catalog, time_text
from kvserver.backup.change_log import FIRST_WRITE_REVISION, Times
from kvserver.backup.index import CREATE, DELETE, Entry
from kvserver.client.key_ranges import KeyRange
from kvserver.proto import changes_pb2, kv_pb2
from kvserver.tools.cli.terminal import one_line

Change = Entry | kv_pb2.KeyValue
"""A stored change, or a version of a key that only a snapshot has."""


class BackupChanges:
    """The changes of a key or a range in a timeline of a backup; 0 is the newest timeline. The
    constructor and the methods raise `BackupError`."""

    def __init__(self, url: str, timeline: int, key: bytes, range_end: bytes) -> None:
        catalog = read_catalog(open_target(url))
        chosen = timeline or catalog.newest().timeline
        selected = catalog.of_timeline(chosen)
        newest = selected.newest()
        others = sorted({period.timeline for period in catalog.periods} - {chosen})
        if others and not timeline:
            options = " or ".join(f"--timeline {other}" for other in others)
            _note(f"This is timeline {chosen}. For the changes before it began, add {options}")
        for problem in selected.problems:
            _note(f"Warning: {problem}")
        _note(f"The backup ends with revision {newest.last_revision} at {time_text(newest.end)}")
        self.last_revision = newest.last_revision
        self._gaps: list[range] = []
        self._log = ChangeLog(selected.periods)
        self._keys = KeyRange.of(key, range_end)
        self._is_one_key = not range_end

    def authored(
        self, limit: int, times: Times = Times()
    ) -> tuple[list[kv_pb2.Event], dict[int, changes_pb2.Author]]:
        """Return the newest `limit` events without values (0: all), and their authors."""
        changes = list(islice(self._changes(times), limit or None))
        entries = {change.revision: change for change in changes if isinstance(change, Entry)}
        reasons = Counter(entry.why_unknown for entry in entries.values())
        del reasons[""]
        for reason, count in reasons.items():
            _note(f"No client is known for {count} revision{'s' * (count != 1)}: {reason}")
        authors = {revision: entry.author for revision, entry in entries.items()}
        return list(map(_event, changes)), authors

    def events(self, limit: int) -> list[kv_pb2.Event]:
        """Return the newest `limit` events with their values; all if `limit` is 0."""
        changes = list(islice(self._changes(), limit or None))
        values = {}
        for part in self._log.values(change for change in changes if isinstance(change, Entry)):
            values.update(part)
        events = list(map(_event, changes))
        for change, event in zip(changes, events, strict=True):
            if isinstance(change, Entry) and change.kind != DELETE:
                if (change.key, change.revision) not in values:
                    raise Damaged(
                        f"can't read the value of revision {change.revision}: "
                        f"{self._log.problems[0]}. `kvctl blame` needs no values"
                    )
                event.kv.CopyFrom(values[change.key, change.revision])
        return events

    def last_deletions(self, first: int) -> dict[bytes, kv_pb2.Event]:
        """Return the deletions from the revision `first` on that are the last change of their key,
        by key. They have a `prev_kv` if the backup has the deleted version."""
        seen: set[bytes] = set()
        deletions: list[Entry] = []
        for span in self._log.spans(self._keys, first=first, wanted=lambda key: key not in seen):
            if span.is_missing:
                _note_missing(span.revisions)
                start = max(span.revisions.start, self._log.first_revision)
                self._gaps.append(range(start, span.revisions.stop))
            for entry in span.entries:
                if entry.kind == DELETE and entry.key not in seen:
                    deletions.append(entry)
                seen.add(entry.key)
            if seen and self._is_one_key:
                break
        return {event.kv.key: event for event in self._with_previous(deletions)}

    def gaps(self, unsearched: int) -> list[range]:
        """Return the revisions that neither `last_deletions` nor the search of the cluster has
        read, newest first. The cluster was searched after the revision `unsearched`."""
        after_end = range(self.last_revision + 1, unsearched + 1)
        return [gap for gap in (after_end, *self._gaps) if gap and gap.start <= unsearched]

    def _with_previous(self, deletions: Sequence[Entry]) -> list[kv_pb2.Event]:
        previous = self._log.previous(deletions)
        for problem in self._log.problems:
            _note(f"Warning: {problem}")
        events = list(map(_event, deletions))
        for entry, event in zip(deletions, events, strict=True):
            if kv := previous.get((entry.key, entry.revision)):
                event.prev_kv.CopyFrom(kv)
            else:
                _note(f"Warning: the backup lacks the last value of {one_line(entry.key)}")
        return events

    def _changes(self, times: Times = Times()) -> Iterator[Change]:
        """Yield the changes, newest first. Like the cluster after a compaction, this includes the
        version of a single key that is older than the stored changes."""
        may_exist = self._is_one_key
        for span in self._log.spans(self._keys, times=times):
            yield from span.entries
            if span.entries:
                may_exist = self._is_one_key and span.entries[-1].kind != CREATE
            if span.is_missing:
                _note_missing(span.revisions)
                if may_exist and (
                    kv := self._log.last_version_in(span.revisions, self._keys.start)
                ):
                    yield kv
                may_exist = self._is_one_key


def _event(change: Change) -> kv_pb2.Event:
    if not isinstance(change, Entry):
        return kv_pb2.Event(kv=change)
    kv = kv_pb2.KeyValue(key=change.key, mod_revision=change.revision)
    return kv_pb2.Event(type="DELETE" if change.kind == DELETE else "PUT", kv=kv)


def _note_missing(revisions: range) -> None:
    if revisions.start == FIRST_WRITE_REVISION:
        _note(f"The backup's changes begin after revision {revisions[-1]}")
    else:
        _note(
            f"Warning: the backup lacks the changes of revisions {revisions[0]} to {revisions[-1]}"
        )


def _note(text: str) -> None:
    print(text, file=sys.stderr)
