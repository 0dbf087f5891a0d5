"""Decides whether a cluster continues the history that its backup has stored.

While the backup wasn't recording, the cluster may have been restored or emptied. Its ID doesn't
show that, because the ID is only a hash of URLs and a token. So before each series, the
cluster's keys are compared with the backup at the backup's last revision: first with HashKV, and if
that proves nothing, by downloading a snapshot. The outcomes are:

1. All keys are equal. The series continues the period.
2. The cluster has compacted that revision, but has evidently kept its data. A new period begins in
   the same timeline. All of this must hold:
   - The cluster hasn't begun a new Raft log.
   - None of its keys contradicts the backup.
   - It still has most of the backup's keys without a lease. A key that was deleted and written
     again counts as lost, because applications also refill an emptied cluster.
3. Otherwise a new timeline begins. Retention keeps the last state of the old timeline.

If the backup's newest state is damaged, the same rules apply to its readable parts, and the series
always begins a new period. The cluster's own records stand in for the unreadable revisions, which
would hide a rollback. So the cluster must also *prove* that it has made the backup's last write: by
that write's events, by their digest in the head, or by its author and time in the index.

A cluster with another ID is accepted only if --restored-from names the old ID, and the cluster's
Raft log proves a restore. The rule is strict because, from then on, a restore of the newest state
ignores all timelines with the old ID.

The terms are defined in `__init__.py`.
"""

from __future__ import annotations

import heapq
import logging
import struct
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import chain
from typing import BinaryIO, NamedTuple

from kvserver.backup import format, index
from kvserver.backup.catalog import Catalog, Moment, Period, Series
from kvserver.backup.checks import is_damaged, is_intact
from kvserver.backup.errors import Damaged, ForeignBackup
from kvserver.backup.format import ChangesFile, Head, StoredSnapshot
from kvserver.backup.recording import CLOCK_STEP_SECONDS_MAX, Sample, digest_of, encoded
from kvserver.backup.restore import State, hash_kv, open_state, records_of
from kvserver.backup.source import Source
from kvserver.backup.target import Target, temporary_file, temporary_space
from kvserver.backup.users import Users
from kvserver.client import CallFailed
from kvserver.proto import kv_pb2
from kvserver.storage.backend.tables import CONSISTENT_INDEX, KEY, META
from kvserver.storage.bbolt.digest import SnapshotFile
from kvserver.storage.bbolt.reader import Image
from kvserver.storage.key_table import KeyTable, key_table
from kvserver.storage.mvcc.revision import is_tombstone, main_of

SUMMARY = struct.Struct("qqqq")
"""A record's create revision, mod revision, lease and hash."""
OTHER_DATA = "the cluster had other data than the backup, as after a restore or a loss of data"
KEYS_GONE = "at least half of the keys were deleted while the backup wasn't recording"
DAMAGED = "the backup's newest state was damaged"
RESTORED = "the cluster was restored"
COMPARED_FILES_MAX = 1000
"""How many of a damaged backup's last files of changes are compared. No backup runs meanwhile."""

Record = tuple[bytes, kv_pb2.KeyValue]
"""A position (an encoded revision), and what the cluster has stored there."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Place:
    """Where a new series belongs."""

    timeline: int
    parent: Series | None = None
    """The series that the new series continues. With None, the new series needs a snapshot."""
    reason: str = ""
    """Why the new series can't continue the newest period."""


def check_cluster_id(catalog: Catalog, cluster_id: int, advice: str = "use another URL") -> None:
    """Raise `ForeignBackup` if the target's newest backup has another cluster ID."""
    last = _last_series(catalog)
    other = format.cluster_of(last.name) if last else cluster_id
    if other != cluster_id:
        raise ForeignBackup(
            f"{catalog.target.url} has backups of the cluster {other:x}, but this is the cluster "
            f"{cluster_id:x}: {advice}"
        )


def find_place(source: Source, catalog: Catalog, sample: Sample, restored_from: int) -> Place:
    """Return where the cluster's next series belongs. `sample` is the cluster's current status, and
    `restored_from` the ID that it had before a restore, or 0.

    Raises `ForeignBackup` if the target belongs to another cluster, and another `BackupError` or
    `CallFailed` if the backup or the cluster can't be read."""
    last = _last_series(catalog)
    if last is None:
        return Place(catalog.next_number)
    owner = format.cluster_of(last.name)
    if owner != sample.cluster_id:
        if owner != restored_from:
            advice = _advice_for_other_cluster(catalog, owner, sample.cluster_id, restored_from)
            check_cluster_id(catalog, sample.cluster_id, advice)
        _check_restored(catalog, sample)
        return Place(catalog.next_number, reason=RESTORED)
    if sample.revision < last.end.revision:
        return Place(catalog.next_number, reason=OTHER_DATA)
    comparison = _compare_cluster(source, catalog, last, sample)
    # The surplus is the Raft index minus the revision. Only a restore makes it fall.
    if sample.surplus_max < last.head.surplus_min < format.UNKNOWN_SURPLUS:
        comparison = comparison._replace(has_new_log=True)
    if comparison.why_timeline_ends:
        return Place(catalog.next_number, reason=comparison.why_timeline_ends)
    timeline = format.timeline_of(last.name)
    if comparison.is_damaged:
        return Place(timeline, reason=DAMAGED)
    if comparison.is_compacted:
        reason = f"the cluster has compacted the changes after revision {last.end.revision}"
        return Place(timeline, reason=reason)
    if _is_clock_in_doubt(catalog, sample.answered):
        return Place(timeline, reason="the clock was set")
    return Place(timeline, last if last.origin else None)


def _last_series(catalog: Catalog) -> Series | None:
    """Return the end of the newest period, or a later series that can't be restored."""
    ends = [period.series[-1] for period in catalog.periods[-1:]]
    return max([*ends, *catalog.cut_off], key=lambda series: series.name, default=None)


def _advice_for_other_cluster(
    catalog: Catalog, owner: int, cluster_id: int, restored_from: int
) -> str:
    stored_ids = {period.cluster_id for period in catalog.periods}
    flag = f"--restored-from {owner:x}"
    if cluster_id in stored_ids:
        return "a restore has replaced this cluster; if you want to keep it, use another URL"
    if restored_from in stored_ids:
        return (
            f"another restore has already continued the backup of the cluster {restored_from:x}; "
            f"use another URL, or if that restore's cluster is gone for good, use {flag}"
        )
    return f"use another URL, or after a restore, add {flag}"


def _check_restored(catalog: Catalog, sample: Sample) -> None:
    """Raise `ForeignBackup` unless the cluster has more revisions than Raft entries. That proves a
    restore, because a cluster that started empty has at least one entry for each revision."""
    if sample.surplus_max >= 0:  # the surplus is the Raft index minus the revision
        raise ForeignBackup(
            f"the cluster {sample.cluster_id:x} may have started empty: restore it from "
            f"{catalog.target.url}, or back it up to another URL"
        )


def _compare_cluster(source: Source, catalog: Catalog, last: Series, sample: Sample) -> Comparison:
    """Compare the cluster with the end of the `last` series, or with what remains of it."""
    period = catalog.newest() if last.name in catalog.usable else None
    if period and sample.compact_revision <= last.end.revision and has_equal_hash(source, period):
        return Comparison()
    with temporary_file() as file:
        snapshot = source.download(file, sample.revision)
        if period and not (comparison := compare(snapshot, file, period)).is_damaged:
            return comparison
        timeline = catalog.of_timeline(format.timeline_of(last.name))
        return _compare_remains(source, snapshot, file, timeline, last.head)


def unchanged_users(target: Target, parent: Series, sample: Sample) -> Users | None:
    """Return the last users of `parent` if the sampled cluster still has them. Raises
    `TargetError`."""
    files = format.list_users(target, parent.name)
    may_be_restored = sample.surplus_max < parent.head.surplus_min
    if not files or may_be_restored:  # a restored cluster repeats versions
        return None
    state = max(file.state for file in files)
    copies = [file for file in files if file.is_copy and file.state == state]
    if copies and state.version == sample.auth:
        with suppress(Damaged):
            return format.read_users(target, copies[-1])
    return None


def begin_timeline(catalog: Catalog, reason: str) -> None:
    """Store and log the `reason` why the next series begins a new timeline. Raises
    `TargetError`."""
    format.write_reason(catalog.target, catalog.next_number, reason)
    log.warning(
        "timeline %d begins, because %s; the earlier timelines are kept",
        catalog.next_number,
        reason,
    )


def has_equal_hash(source: Source, period: Period) -> bool:
    """Whether HashKV proves that the cluster has had the period's newest state."""
    with suppress(Damaged, CallFailed):
        moment = period.at_revision(period.last_revision)
        response = source.hash_kv(moment.revision)
        return bool(response.hash == hash_kv(moment, response.compact_revision))
    return False


def _is_clock_in_doubt(catalog: Catalog, now: float) -> bool:
    """Whether a change of the clock must end the newest period. There are two cases:

    - The clock was set back. The times in a period must never decrease.
    - The clock was set back earlier, and has now been corrected. The period must not cover the time
      that the correction skipped. For example, an older period ends at 12:00, the newest period
      ends at 11:05, and the clock now shows 12:05."""
    newest = catalog.periods[-1]
    ends = (period.end for period in catalog.periods[:-1])
    step = CLOCK_STEP_SECONDS_MAX  # also covers that the time of a snapshot is rounded up
    was_set_back = now + step < newest.end
    was_corrected = any(newest.end + step < end <= now + step for end in ends)
    return was_set_back or was_corrected


class Comparison(NamedTuple):
    """The result of comparing a cluster with the newest state of its backup."""

    is_damaged: bool = False
    """The backup's newest state can't be restored."""
    lacks_proof: bool = False
    """Because of the damage, nothing proves that the cluster has made the backup's last write."""
    differs: bool = False
    """The cluster never had the backup's state."""
    has_new_log: bool = False
    """The cluster has gained more revisions than Raft entries since a snapshot or a head, so it
    was restored. Comparing keys may not show a restore: after a compaction, a lost key looks the
    same as a deleted key."""
    is_compacted: bool = False
    """The cluster no longer has the backup's last revision."""
    lacks_many_keys: bool = False
    """At least half of the backup's keys without a lease are gone."""

    @property
    def why_timeline_ends(self) -> str:
        """Why the cluster may have lost data, or "" if the comparison shows no loss. Continuous
        backups and single snapshots share this decision."""
        if self.differs or (self.has_new_log and (self.is_compacted or self.is_damaged)):
            return OTHER_DATA
        if self.lacks_proof:
            return DAMAGED
        return KEYS_GONE if self.lacks_many_keys else ""


def compare(snapshot: StoredSnapshot, file: BinaryIO, period: Period) -> Comparison:
    """Compare a cluster's snapshot with a period's last revision. Raises `BackupError`."""
    last = period.last_revision
    image = SnapshotFile("", file.fileno()).image
    try:
        with temporary_space(), open_state(period.at_revision(last)) as state:
            comparison = _compare_keys(snapshot, image, state.history(), last)
            return comparison._replace(has_new_log=_has_new_log(snapshot, image, state))
    except Damaged:
        return Comparison(is_damaged=True, lacks_proof=True, differs=snapshot.revision < last)


def _compare_remains(
    source: Source, snapshot: StoredSnapshot, file: BinaryIO, timeline: Catalog, head: Head
) -> Comparison:
    """Compare a cluster and its snapshot with the readable parts of a timeline: its last intact
    snapshot, the intact changes after that, its last `head`, and its index."""
    target = timeline.target
    named = [stored.revision for one in timeline.series.values() for stored in one.truncated]
    last = max(named + [one.end.revision for one in timeline.series.values()])
    image = SnapshotFile("", file.fileno()).image
    base = next((one for one in reversed(timeline.snapshots) if is_intact(target, one)), None)
    files, holes = _readable_changes(timeline, base.revision if base else 0, last)
    histories = [
        (record for record in _history(image) if _is_in(holes, main_of(record[0]))),
        _history_in(target, files, last),
    ]
    has_new_log = False
    with temporary_space(), ExitStack() as stack:
        if base:
            period = Period(target, (timeline.series[base.series],))
            state = stack.enter_context(open_state(Moment(period, base, base.revision, base.time)))
            histories.append(state.history())
            has_new_log = _has_new_log(snapshot, image, state)
        history = heapq.merge(*histories, key=lambda record: record[0])
        comparison = _compare_keys(snapshot, image, history, last, holes)
    has_digest = bool(head.digest) and snapshot.compact_revision < head.revision
    if has_digest and _digest_at(image, head.revision) != head.digest:
        return Comparison(differs=True)
    has_events = bool(base or files) and not (comparison.is_compacted or _is_in(holes, last))
    has_proof = has_events or has_digest or _has_same_author(source, timeline, last)
    return comparison._replace(is_damaged=True, lacks_proof=not has_proof, has_new_log=has_new_log)


def _has_same_author(source: Source, timeline: Catalog, revision: int) -> bool:
    """Whether the members and the index agree on when and by which client `revision` was written.
    The members keep these records after a compaction. A snapshot doesn't contain them."""
    author = source.authors(range(revision, revision + 1)).by_revision.get(revision)
    for name in timeline.series:
        file = next(format.list_index(timeline.target, name, revision - 1), None)
        if author and author.time and file and file.first <= revision:
            with suppress(Damaged):
                return index.read(timeline.target, file).author(revision) == author
    return False


def _readable_changes(
    timeline: Catalog, reached: int, last: int
) -> tuple[list[tuple[ChangesFile, int]], list[range]]:
    """Return the intact files of changes after the revision `reached`, each with its first new
    revision, and the *holes*: the revisions up to `last` that those files lack."""
    target = timeline.target
    listed = (format.list_changes(target, name, reached) for name in timeline.series)
    files = []
    holes = []
    for file in deque(chain.from_iterable(listed), COMPARED_FILES_MAX):
        if reached < file.last and file.first <= last and not is_damaged(target, file.name):
            files.append((file, reached + 1))
            holes.append(range(reached + 1, file.first))
            reached = file.last
    return files, [hole for hole in (*holes, range(reached + 1, last + 1)) if hole]


def _is_in(holes: Sequence[range], revision: int) -> bool:
    return any(revision in hole for hole in holes)


def _history(image: Image) -> Iterator[Record]:
    for position, record in chain.from_iterable(dict(image.tables())[KEY.encode()]):
        yield position, kv_pb2.KeyValue.FromString(record)


def _history_in(
    target: Target, files: Iterable[tuple[ChangesFile, int]], last: int
) -> Iterator[Record]:
    for file, first in files:
        for position, record in records_of(format.read_changes(target, file).events, first, last):
            yield position, kv_pb2.KeyValue.FromString(record)


def _digest_at(image: Image, revision: int) -> str:
    """Return the digest of the events that a watch sends for a revision."""
    events = []
    for position, kv in _history(image):
        if main_of(position) == revision:
            kv.mod_revision = revision  # a tombstone has only its key
            events.append(kv_pb2.Event(type="DELETE" if is_tombstone(position) else "PUT", kv=kv))
    return digest_of(encoded(events))


def _compare_keys(
    snapshot: StoredSnapshot,
    image: Image,
    history: Iterable[Record],
    last: int,
    holes: Sequence[range] = (),
) -> Comparison:
    """Compare the keys at the end of a backup's `history`, which is the revision `last`, with those
    in a cluster's snapshot. The history may lack what the cluster has compacted in the `holes`.

    If the snapshot doesn't have `last`, compare only those of its current keys that were created by
    then."""
    is_readable = snapshot.compact_revision <= last <= snapshot.revision
    is_whole = all(hole.start > snapshot.compact_revision for hole in holes)
    with key_table() as live, key_table() as stored:
        for position, kv in _history(image):
            if not is_readable or main_of(position) <= last:
                live.set(kv.key, _summary(position, kv) if kv.create_revision <= last else None)
        for position, kv in history:
            stored.set(kv.key, _summary(position, kv))
        differs = is_readable and is_whole and live.count() != stored.count()
        for key, live_summary in live.items():
            created, modified, _, _ = SUMMARY.unpack(live_summary)
            is_unknown = modified > last and _is_in(holes, created)
            if not is_unknown and _contradicts(live_summary, stored.get(key), last):
                differs = True
        return Comparison(
            differs=differs or snapshot.revision < last,
            is_compacted=snapshot.compact_revision > last,
            lacks_many_keys=_lacks_many_keys(stored, live),
        )


def _has_new_log(snapshot: StoredSnapshot, image: Image, state: State) -> bool:
    revisions = snapshot.revision - state.moment.snapshot.revision
    entries = _raft_index(image) - _raft_index(state.image)
    # `entries` can be negative if the snapshot comes from a lagging member. Without new revisions,
    # that doesn't prove a restore.
    return revisions > max(entries, 0)


def _contradicts(live_summary: bytes, stored_summary: bytes | None, last_revision: int) -> bool:
    """Whether a key of the cluster differs from the backup in a way that no update after the
    backup's `last_revision` explains."""
    if stored_summary == live_summary:
        return False
    if not stored_summary:
        return True
    created, modified, _, _ = SUMMARY.unpack(live_summary)
    stored_created, _, _, _ = SUMMARY.unpack(stored_summary)
    return bool(modified <= last_revision or created != stored_created)


def _lacks_many_keys(stored: KeyTable[bytes], live: KeyTable[bytes]) -> bool:
    """Whether at least half of the `stored` keys without a lease are missing in `live`."""
    kept = 0
    gone = 0
    for key, summary in stored.items():
        _, _, lease, _ = SUMMARY.unpack(summary)
        if lease:
            continue
        if live.get(key):
            kept += 1
        else:
            gone += 1
    return gone > 0 and gone >= kept


def _raft_index(image: Image) -> int:
    buckets = {bucket.name: bucket for bucket in image.buckets()}
    return int.from_bytes(buckets[META.encode()].get(CONSISTENT_INDEX) or b"")


def _summary(position: bytes, kv: kv_pb2.KeyValue) -> bytes | None:
    """Return a record's `SUMMARY`; None for a deletion or the empty record of a bumped revision."""
    if is_tombstone(position) or not kv.key:
        return None
    return SUMMARY.pack(kv.create_revision, kv.mod_revision, kv.lease, hash(kv.SerializeToString()))
