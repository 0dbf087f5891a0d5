"""Decides how a cluster relates to the backup in a target.

A cluster ID is only a hash of URLs and a token, and a restored cluster repeats revisions. So a
timeline continues only if all keys are proven equal at its newest revision. Otherwise a new
timeline begins, and retention keeps the last state of the old timeline. HashKV usually gives the
proof. If it doesn't, a snapshot is downloaded and compared.
"""

from __future__ import annotations

import logging
import struct
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import BinaryIO, NamedTuple

from kvserver.backup import format
from kvserver.backup.catalog import Catalog, Period, Series
from kvserver.backup.errors import Damaged, ForeignBackup
from kvserver.backup.format import StoredSnapshot
from kvserver.backup.recording import CLOCK_STEP_SECONDS_MAX, Sample
from kvserver.backup.restore import hash_kv, open_state
from kvserver.backup.source import Source
from kvserver.backup.target import temporary_file, temporary_space
from kvserver.client import CallFailed
from kvserver.errors import BackupError
from kvserver.proto import kv_pb2
from kvserver.storage.backend.tables import CONSISTENT_INDEX, KEY, META
from kvserver.storage.bbolt.digest import SnapshotFile
from kvserver.storage.bbolt.reader import Image
from kvserver.storage.key_table import key_table
from kvserver.storage.mvcc.revision import is_tombstone, main_of

SUMMARY = struct.Struct("qqq")
"""A record's create revision, mod revision and hash."""
OTHER_DATA = "the cluster has other data than the backup, as after a restore or a loss of data"
DAMAGED = "the backup's newest state is damaged"

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Place:
    """Where a new series belongs."""

    timeline: int
    parent: Series | None = None
    """The series that it continues. Without one, it needs a snapshot."""
    reason: str = ""
    """Why it begins a new timeline, if the target has others."""


def check_cluster_id(catalog: Catalog, cluster_id: int) -> None:
    """Raise `ForeignBackup` if the target's newest backup has another cluster ID."""
    if not catalog.periods:
        return
    other = catalog.newest().cluster_id
    if other != cluster_id:
        raise ForeignBackup(
            f"{catalog.target.url} has backups of the cluster {other:x}, but this is the cluster "
            f"{cluster_id:x}: use another URL"
        )


def find_place(source: Source, catalog: Catalog, sample: Sample, restored_from: int) -> Place:
    """Return where the next series of the sampled cluster belongs. Raises `ForeignBackup`, another
    `BackupError` or `CallFailed`. For `restored_from`, see `Policy`."""
    if not catalog.periods:
        return Place(catalog.next_number)
    if catalog.newest().cluster_id == restored_from and sample.cluster_id != restored_from:
        return Place(catalog.next_number)
    check_cluster_id(catalog, sample.cluster_id)
    if reason := _why_ended(source, catalog, sample):
        return Place(catalog.next_number, reason=reason)
    period = catalog.newest()
    last = period.series[-1]
    return Place(period.timeline, last if last.origin else None)


def _why_ended(source: Source, catalog: Catalog, sample: Sample) -> str:
    """Return why the cluster doesn't continue the newest timeline, or "" if it does."""
    period = catalog.newest()
    revision = period.last_revision
    if sample.revision < revision:
        return OTHER_DATA
    if sample.compact_revision > revision:
        return f"the cluster has compacted revision {revision}, so it can't be compared"
    if not has_equal_hash(source, period):
        with temporary_file() as file:
            snapshot = source.download(file, sample.revision)
            if snapshot.compact_revision > revision:
                raise BackupError("the cluster was compacted while it was compared with the backup")
            found = compare(snapshot, file, period)
        if found.differs:
            return OTHER_DATA
        if found.is_damaged:
            return DAMAGED
    if _is_clock_in_doubt(catalog, sample.answered):
        return "the clock was set"
    for series in catalog.cut_off:
        is_later = series.name > period.series[-1].name
        if is_later and format.timeline_of(series.name) == period.timeline:
            return "an object that the last changes need is missing"
    return ""


def warn_of_new_timeline(catalog: Catalog, reason: str) -> None:
    ended = catalog.newest()
    log.warning(
        "timeline %d begins, because %s; timeline %d ends at revision %d, which is kept",
        catalog.next_number,
        reason,
        ended.timeline,
        ended.last_revision,
    )


def has_equal_hash(source: Source, period: Period) -> bool:
    """Whether HashKV proves that the cluster has had the period's newest state."""
    with suppress(Damaged, CallFailed):
        moment = period.at_revision(period.last_revision)
        found = source.hash_kv(moment.revision)
        return bool(found.hash == hash_kv(moment, found.compact_revision))
    return False


def _is_clock_in_doubt(catalog: Catalog, now: float) -> bool:
    """Whether the clock was set back, or was corrected after it had been set back. Both end the
    timeline: its times must never decrease, and it must not cover the time that was skipped."""
    newest = catalog.periods[-1]
    ends = (period.end for period in catalog.periods if period.timeline != newest.timeline)
    step = CLOCK_STEP_SECONDS_MAX  # also covers that the time of a snapshot is rounded up
    return now + step < newest.end or any(newest.end + step < end <= now + step for end in ends)


class Comparison(NamedTuple):
    is_damaged: bool = False
    """The backup is damaged, so no keys were compared."""
    differs: bool = False
    """The cluster never had the backup's state."""
    has_new_log: bool = False
    """The cluster has gained more revisions than Raft entries since the backup's snapshot, so it
    was restored. Keys may not show that: after a compaction, lost ones look deleted."""


def compare(snapshot: StoredSnapshot, file: BinaryIO, period: Period) -> Comparison:
    """Compare the keys at a period's last revision with a cluster's snapshot at that revision.

    If the snapshot doesn't have that revision, compare only those of its current keys that were
    created by then. Raises `BackupError`."""
    last = period.last_revision
    is_readable = snapshot.compact_revision <= last <= snapshot.revision
    image = SnapshotFile("", file.fileno()).image
    with temporary_space(), key_table() as live, key_table() as stored:
        for position, record in chain.from_iterable(dict(image.tables())[KEY.encode()]):
            if not is_readable or main_of(position) <= last:
                kv = kv_pb2.KeyValue.FromString(record)
                live.set(kv.key, _summary(position, kv) if kv.create_revision <= last else None)
        try:
            moment = period.at_revision(last)
            with open_state(moment) as state:
                entries = _raft_index(image) - _raft_index(state.image)
                for position, kv in state.history():
                    stored.set(kv.key, _summary(position, kv))
        except Damaged:
            return Comparison(is_damaged=True, differs=snapshot.revision < last)
        differs = is_readable and live.count() != stored.count()
        for key, theirs in live.items():
            created, modified, _ = SUMMARY.unpack(theirs)
            ours = stored.get(key)
            if ours == theirs:
                continue
            if not ours or modified <= last or SUMMARY.unpack(ours)[0] != created:
                differs = True
    revisions = snapshot.revision - moment.snapshot.revision
    return Comparison(
        differs=differs or snapshot.revision < last,
        has_new_log=revisions > max(entries, 0),  # with equal revisions, a member may just lag
    )


def _raft_index(image: Image) -> int:
    buckets = {bucket.name: bucket for bucket in image.buckets()}
    return int.from_bytes(buckets[META.encode()].get(CONSISTENT_INDEX) or b"")


def _summary(position: bytes, kv: kv_pb2.KeyValue) -> bytes | None:
    """Return None for a deletion, and for the empty record of a bumped revision."""
    if is_tombstone(position) or not kv.key:
        return None
    return SUMMARY.pack(kv.create_revision, kv.mod_revision, hash(kv.SerializeToString()))
