"""Decides how a cluster relates to the backup in a target.

A cluster ID is only a hash of URLs and a token, and a restored cluster repeats revisions. So a
history continues only on proof: all keys are equal at its newest revision. In doubt a new one
begins, and retention keeps the last state of the old one. HashKV usually gives the proof; only if
it doesn't is a snapshot downloaded and compared.

Content can't tell a restored cluster from a copy that runs next to the original. So a cluster also
needs an *address* that the newest history knows. A person overrides a refusal with `adopt`.
"""

from __future__ import annotations

import hashlib
import re
import socket
import struct
import threading
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import BinaryIO, NamedTuple

from kvserver.backup import format, source
from kvserver.backup.catalog import Catalog, Period, Series
from kvserver.backup.errors import Damaged, ForeignBackup
from kvserver.backup.format import StoredSnapshot
from kvserver.backup.recording import CLOCK_STEP_SECONDS_MAX, Sample
from kvserver.backup.restore import hash_kv, open_state
from kvserver.backup.target import temporary_space
from kvserver.client import CallFailed, Client
from kvserver.errors import BackupError
from kvserver.proto import kv_pb2
from kvserver.storage.backend.tables import CONSISTENT_INDEX, KEY, LEASE, META
from kvserver.storage.bbolt.digest import SnapshotFile
from kvserver.storage.bbolt.reader import Image
from kvserver.storage.key_table import key_table
from kvserver.storage.mvcc.revision import is_tombstone, main_of

HASH_SECONDS = 120.0
NEW_CLUSTER_SURPLUS_MIN = 3
"""A cluster that has started empty has at least this `Sample.surplus_max`; a restored one lacks the
entries of its first revisions. The former may repeat the first writes of the original, so it counts
as restored only if it has had the keys of a stored snapshot."""
SUMMARY = struct.Struct("qqq")
"""A record's create revision, mod revision and hash."""
LOCAL_URL = re.compile(r"unixs?:|\w+://(localhost|127\.[\d.]+|0\.0\.0\.0|\[::1?\]):")
WAYS_OUT = "If it replaces that cluster, run `kvctl backup adopt` once; otherwise use another URL"


@dataclass(frozen=True, slots=True)
class Place:
    """Where a new series belongs."""

    history: int
    parent: Series | None = None
    """The series that it continues. Without one, it needs a snapshot."""
    reason: str = ""
    """Why it continues none of the existing ones."""


def addresses_of(client: Client) -> set[str]:
    """Return digests of the endpoints and of the members' client URLs. A local URL means another
    member on each machine, and many clusters advertise the same name, so advertised URLs count only
    if the cluster is reached at one of them. Raises `CallFailed`."""
    urls = [url for member in client.list_members().members for url in member.clientURLs]
    endpoints = [str(endpoint) for endpoint in client.transport.config.endpoints]
    is_reached = not {*map(_place_of, urls)}.isdisjoint(map(_place_of, endpoints))
    urls = urls * is_reached + endpoints
    return {hashlib.sha256(_place_of(url).encode()).hexdigest()[:16] for url in urls}


def _place_of(url: str) -> str:
    """Return the URL; for a local one, which has many spellings, this machine and the port."""
    return f"{socket.gethostname()} {url.rpartition(':')[2]}" if LOCAL_URL.match(url) else url


def check_cluster_id(catalog: Catalog, cluster_id: int) -> None:
    """Raise `ForeignBackup` if the target has backups with another cluster ID."""
    for other in {period.cluster_id for period in catalog.periods} - {cluster_id}:
        raise ForeignBackup(
            f"{catalog.target.url} has backups of the cluster {other:x}, but this is the cluster "
            f"{cluster_id:x}: use another URL"
        )


def find_place(client: Client, catalog: Catalog, sample: Sample) -> Place:
    """Raises `ForeignBackup`, another `BackupError` or `CallFailed`."""
    check_cluster_id(catalog, sample.cluster_id)
    if not catalog.periods:
        return Place(catalog.next_number)
    period = catalog.periods[-1]
    last, revision = period.series[-1], period.last_revision
    ours = [one for one in catalog.series.values() if format.history_of(one.name) == period.history]
    known = {address for one in ours for address in one.head.source.split()}
    if known and known.isdisjoint(addresses_of(client)):
        raise ForeignBackup(
            f"{catalog.target.url} has backups of a cluster with the same ID at other addresses, "
            f"and this one may be a copy of it. {WAYS_OUT}"
        )
    is_readable = sample.compact_revision <= revision <= sample.revision

    def new_history(reason: str) -> Place:
        return Place(catalog.next_number, reason=f"history {period.history} has ended: {reason}")

    def continued() -> Place:
        if _is_clock_in_doubt(catalog, sample.answered):
            return new_history("the clock was set")
        if any(one.name > last.name and one in ours for one in catalog.cut_off):
            return new_history("an object that its last changes need is missing")
        return Place(period.history, last if last.origin else None)

    if is_readable and has_equal_hash(client, period):
        return continued()
    with source.download(client, "", 0, sample.revision, threading.Event()) as (snapshot, file):
        if is_readable and snapshot.compact_revision > revision:
            raise BackupError("the cluster was compacted while it was compared with the backup")
        found = compare(snapshot, file, period, revision)
        if found.differs:
            check_restored(catalog, snapshot, file, found, source.read_sample(client))
    if is_readable and not (found.differs or found.is_damaged):
        return continued()
    if found.differs:
        return new_history("the cluster was restored")
    return new_history(f"its revision {revision} is damaged, or compacted in the cluster")


def check_restored(
    catalog: Catalog,
    snapshot: StoredSnapshot,
    file: BinaryIO,
    found: Comparison,
    sample: Sample | None,
) -> None:
    """Raise `ForeignBackup` unless a cluster that differs from the backup's newest state comes from
    an earlier one. `sample` is later than the cluster's `snapshot`."""

    def has_had_a_snapshot(period: Period) -> bool:
        firsts = [stored.revision for stored in period.snapshots if stored.revision > 1][:1]
        compared = (compare(snapshot, file, period, first) for first in firsts)
        return any(one.shares_past and not one.differs for one in compared)

    tables = dict(SnapshotFile("", file.fileno()).image.tables())
    grants = sum(map(len, tables.get(LEASE.encode(), ())))  # each has taken a Raft entry
    surplus = sample.surplus_max - grants if sample else 0
    is_restored = surplus < (NEW_CLUSTER_SURPLUS_MIN if found.shares_past else 0)
    if not (is_restored or any(map(has_had_a_snapshot, catalog.periods))):
        period = catalog.newest()
        raise ForeignBackup(
            f"{catalog.target.url} has backups of a cluster with the same ID but other data, up to "
            f"revision {period.last_revision} at {format.time_text(period.end)}. If this one has "
            f"lost its data, restore it from there. {WAYS_OUT}"
        )


def has_equal_hash(client: Client, period: Period) -> bool:
    """Whether HashKV proves that the cluster has had the period's newest state."""
    with suppress(Damaged, CallFailed):
        moment = period.at_revision(period.last_revision)
        found = client.with_options(timeout_seconds=HASH_SECONDS).hash_kv(moment.revision)
        return bool(found.hash == hash_kv(moment, found.compact_revision))
    return False


def _is_clock_in_doubt(catalog: Catalog, now: float) -> bool:
    """Whether the clock was set back, or has returned from that. The times of a history never go
    back, and it doesn't claim the time in between."""
    newest = catalog.periods[-1]
    ends = (period.end for period in catalog.periods if period.history != newest.history)
    step = CLOCK_STEP_SECONDS_MAX  # also covers that the time of a snapshot is rounded up
    return now + step < newest.end or any(newest.end + step < end <= now + step for end in ends)


class Comparison(NamedTuple):
    is_damaged: bool = False
    """The backup is, so no keys were compared."""
    shares_past: bool = False
    """The cluster has a record that the backup has too, and no older one that it lacks."""
    differs: bool = False
    """The cluster never had the backup's state."""
    has_new_log: bool = False
    """The cluster has gained more revisions than Raft entries since the backup's snapshot, so it
    was restored. Keys may not show that: after a compaction, lost ones look deleted."""


def compare(snapshot: StoredSnapshot, file: BinaryIO, period: Period, last: int) -> Comparison:
    """Compare a period's revision `last` with the keys in a cluster's snapshot at that revision,
    or, if that isn't readable, with those of its current keys that are old enough."""
    is_readable = snapshot.compact_revision <= last <= snapshot.revision
    image = SnapshotFile("", file.fileno()).image
    with temporary_space(), key_table() as live, key_table() as stored:
        for position, record in chain.from_iterable(dict(image.tables())[KEY.encode()]):
            if not is_readable or main_of(position) <= last:
                kv = kv_pb2.KeyValue.FromString(record)
                live.set(kv.key, _summary(position, kv) if kv.create_revision <= last else None)
        first_shared = 0
        try:
            with open_state(moment := period.at_revision(last)) as state:
                entries = _raft_index(image) - _raft_index(state.image)
                for position, kv in state.history():
                    stored.set(kv.key, summary := _summary(position, kv))
                    if summary and not first_shared and live.get(kv.key) == summary:
                        first_shared = kv.mod_revision
        except Damaged:
            return Comparison(is_damaged=True, differs=snapshot.revision < last)
        differs = is_readable and live.count() != stored.count()
        shares_past, compacted = first_shared > 0, period.snapshots[-1].compact_revision
        for key, theirs in live.items():
            created, modified, _ = SUMMARY.unpack(theirs)
            if (ours := stored.get(key)) != theirs:
                differs |= not ours or modified <= last or SUMMARY.unpack(ours)[0] != created
            shares_past &= not compacted < modified < first_shared
    revisions = snapshot.revision - moment.snapshot.revision
    return Comparison(
        shares_past=shares_past or last == 1,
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
