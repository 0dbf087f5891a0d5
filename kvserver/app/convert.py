"""Converts a member's data directory from etcd's database format to Keydeck's, and back.

Both programs use the same formats for the write-ahead log and the snapshot files, so only the
database `snap/db` is converted: bbolt to LMDB or the reverse. Identity, membership, applied index
and data stay, and the member continues with the log entries after the applied index.

The converted database is complete and on disk before it replaces the old one in one rename. After a
refusal, an error or a crash before that, the old program still starts on the directory.

A database of etcd 3.5 or older often has an outdated member table, because those versions never
read the table. The conversion then gets the members as etcd does: from the newest snapshot file
and the log entries after that snapshot.

In this module, `image` is a bbolt file. `point` is a `StartingPoint`, which holds the newest raft
snapshot, the open WAL and the WAL's contents.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import NamedTuple

from kvserver.app.bootstrap import check_and_adopt_wal_ids, map_bytes
from kvserver.app.recovery.restored_data import needs_raise
from kvserver.apply.command import Kind, decode_command
from kvserver.errors import DamagedData, FatalError, RequestError
from kvserver.limits import QUOTA_BYTES_DEFAULT
from kvserver.member.applying.conf_changes import change_membership
from kvserver.member.consensus.revision_raise import is_raise
from kvserver.membership import Membership
from kvserver.membership.codec import decode_conf_state, decode_member, encode_conf_state
from kvserver.membership.legacy_image import (
    decode_legacy_image,
    encode_legacy_image,
    store_legacy_membership,
)
from kvserver.membership.legacy_requests import apply_legacy, refuse_v2_keys
from kvserver.membership.membership import Tables
from kvserver.observability.logs import NULL_LOGGER, Logger
from kvserver.raft.codec import decode_conf_change
from kvserver.raft.types import ConfChange, ConfState, Entry, EntryType, HardState, Snapshot
from kvserver.storage.backend.api import AppliedPosition
from kvserver.storage.backend.environment import LOCK
from kvserver.storage.backend.lmdb import LmdbBackend
from kvserver.storage.backend.tables import (
    CONSISTENT_INDEX,
    KEY,
    MEMBERS,
    MEMBERS_REMOVED,
    META,
    STORAGE_VERSION,
    TERM,
)
from kvserver.storage.bbolt.backup_file import open_backup
from kvserver.storage.bbolt.format import ImageError
from kvserver.storage.bbolt.importer import Importer
from kvserver.storage.bbolt.reader import Image, PageMap
from kvserver.storage.bbolt.restore import leave_raise_to_server
from kvserver.storage.bbolt.spool import write_image
from kvserver.storage.datadir import (
    DataDir,
    etcd_excluded,
    reject_diverged,
    replacing_database,
    write_format,
)
from kvserver.storage.filesystem import FileSystem, closing_handle, file_bytes
from kvserver.storage.member_record import MemberRecord, read_record
from kvserver.storage.snap.snapshotter import Snapshotter, snapshot_db_name
from kvserver.storage.snap.starting_point import StartingPoint, open_starting_point, read_stored_log
from kvserver.storage.wal.end_file import read_end
from kvserver.storage.wal.payload import decode_metadata
from kvserver.storage.wal.segment import has_segments

PROGRESS_SECONDS = 5.0
QUOTA_SHARE_MAX = 0.95
"""The largest share of the quota that a converted database may use, so that the first writes
fit."""
INDEX_MAX = 2**64
"""An index beyond all raft entries."""


class NotConverted(FatalError):
    """The conversion was refused or has failed, and the data directory is unchanged."""


class Limits(NamedTuple):
    """The configured limits of the member that will run on the converted data directory."""

    quota_bytes: int = QUOTA_BYTES_DEFAULT
    learners_max: int = 1
    drops_v2_keys: bool = False


def from_etcd(
    fs: FileSystem,
    layout: DataDir,
    limits: Limits,
    monotonic: Callable[[], float],
    log: Logger = NULL_LOGGER,
    peer_tls_problem: str = "",
) -> None:
    """Convert a data directory of etcd 3.4 to 3.7 to Keydeck's format. The caller must hold its
    `DataDirLock`.

    Raises `ImageError` for a damaged database, and `FatalError` if the directory can't be
    converted, for example because the result would exceed the quota. A `peer_tls_problem` is such
    a reason if another member uses TLS.
    """
    log.info("converting the data directory of etcd", data_dir=layout.root)
    began = monotonic()
    progress = _Progress(monotonic, log)
    with etcd_excluded(fs, layout), _conversion(fs, layout, log) as (point, new_path):
        with _open_image(fs, layout.database) as image:
            index = int.from_bytes(_rows(image, META).get(CONSISTENT_INDEX, b""))
        with _open_image(fs, _source_database_path(fs, layout, point, index)) as image:
            _refuse_log_of_other_cluster(image, point)
            # Find the latest members and the keys of the v2 API by replaying the whole log into a
            # scratch database. That database is never flushed, so it stays empty on disk.
            with closing(LmdbBackend(new_path, map_bytes(0))) as scratch:
                replayed = _replay_membership(scratch, point, INDEX_MAX, limits)
                if not limits.drops_v2_keys:
                    refuse_v2_keys(replayed)
            with closing(LmdbBackend(new_path, map_bytes(image.size_bytes))) as backend:
                _import(image, backend, point, limits, progress)
                _check_quota(backend, point, limits.quota_bytes)
                if peer_tls_problem and _has_tls_peers(backend, point, replayed):
                    raise FatalError(peer_tls_problem)
                if needs_raise(point, backend):
                    leave_raise_to_server(fs, layout)
        write_format(fs, layout)
    took = monotonic() - began
    log.info("converted the data directory of etcd", revisions=progress.revisions, took=took)


def reconstruct_record(fs: FileSystem, layout: DataDir) -> MemberRecord | None:
    """Build the member record (IDs and peers) from the WAL and the database, without changing them.
    etcd's data directories and newly restored ones have no stored record.

    Returns None if the directory has no data. Raises `FatalError` for a damaged WAL, and
    `ImageError` for a damaged database."""
    if not (has_segments(fs, layout.wal) and fs.exists(layout.database)):
        return None
    log = read_stored_log(fs, layout.wal, Snapshotter(fs, layout.snap), None)
    record = check_and_adopt_wal_ids(MemberRecord(0, 0), log.contents.metadata)
    with open_backup(layout.database, needs_digest=False) as database:
        slices = dict(database.tables()).get(MEMBERS.encode(), ())
        rows = [row for pairs in slices for _, row in pairs]
    try:
        return record.with_members(map(decode_member, rows))
    except ValueError:
        raise ImageError(
            f"the database is damaged: the table {MEMBERS} holds an unreadable record"
        ) from None


def to_etcd(fs: FileSystem, layout: DataDir, limits: Limits, log: Logger = NULL_LOGGER) -> str:
    """Convert a Keydeck data directory to etcd's format. The caller must hold its `DataDirLock`.

    Returns the cluster version, or "" if there is none yet. An etcd of that version starts on the
    directory as the same member. Raises `FatalError` if the directory can't be converted.
    """
    reject_diverged(fs, layout)  # etcd would let the leader overwrite the data
    with _conversion(fs, layout, log) as (point, new_path):
        if record := read_record(fs, layout.member):
            check_and_adopt_wal_ids(record, point.contents.metadata)
        with _open_backend(fs, layout.database) as backend:
            index = backend.applied_position.consistent_index
        if any(is_raise(entry) for entry in point.contents.entries if entry.index > index):
            raise FatalError(
                "the member was stopped while it raised the revision after a restore; start it and "
                "let it catch up first"
            )
        with _open_backend(fs, _source_database_path(fs, layout, point, index)) as backend:
            membership = Membership(backend)
            membership.restore()
            if not limits.drops_v2_keys:
                refuse_v2_keys(membership)
            write_image(fs, backend.open_snapshot(), new_path)
            _save_snapshot(
                Snapshotter(fs, layout.snap), point, backend.applied_position, membership
            )
    for name in fs.listdir(layout.snap):
        if name.endswith(LOCK):
            fs.unlink(os.path.join(layout.snap, name))
    return membership.version or ""


@contextmanager
def _conversion(
    fs: FileSystem, layout: DataDir, log: Logger
) -> Iterator[tuple[StartingPoint, str]]:
    """Lock the WAL, and yield its contents and the path for the new database. The new database
    replaces the old one when the block ends. If the block fails, raise `NotConverted`."""
    if not has_segments(fs, layout.wal):
        raise DamagedData(f"{layout.wal!r} holds no log: it is lost, or --wal-dir is wrong")
    snapshotter = Snapshotter(fs, layout.snap, log)
    end = read_end(fs, layout.member)
    point = open_starting_point(fs, layout.wal, snapshotter, synced=end, log=log)
    with closing(point.wal), replacing_database(fs, layout) as new_path:
        try:
            # `lost_term` is the raft term in which a repair discarded this member's log.
            if end and end.lost_term and point.committed_term <= end.lost_term:
                raise FatalError("the member is being repaired; start it and let it catch up first")
            yield point, new_path
        except (FatalError, OSError) as error:
            raise NotConverted(
                f"the data directory {layout.root!r} was not converted and works as before: {error}"
                f"{_space_advice(fs, layout, error)}"
            ) from error
    # Delete all databases that were received from a leader, because they have the old format.
    snapshotter.release_databases(INDEX_MAX)


def _space_advice(fs: FileSystem, layout: DataDir, error: Exception) -> str:
    """Return advice about disk space if `error` may mean a full disk, and otherwise an empty
    string. Every I/O error counts, because LMDB reports a full disk that way."""
    if not isinstance(error, OSError) and "disk" not in str(error):
        return ""
    needed = 2 * file_bytes(fs, layout.database)
    return f" (the converted database needs up to {needed} bytes of free space)"


def _source_database_path(
    fs: FileSystem, layout: DataDir, point: StartingPoint, applied: int
) -> str:
    """Return the path of the database to convert. Usually this is the member's own database. It can
    also be a database that was received from the leader but not installed yet."""
    snapshot_index = point.snapshot_index
    last = point.last_index
    if applied > last:
        raise DamagedData(f"the database has applied entry {applied}, but the log ends at {last}")
    if applied >= snapshot_index:
        return layout.database
    received = os.path.join(layout.snap, snapshot_db_name(snapshot_index))
    if fs.exists(received):
        return received
    raise DamagedData(
        f"the database (index {applied}) does not match with snapshot (index {snapshot_index}): it "
        "was lost or replaced"
    )


# -- bbolt to LMDB


@contextmanager
def _open_image(fs: FileSystem, path: str) -> Iterator[Image]:
    with closing_handle(fs, fs.open(path)) as handle:
        yield Image(handle, fs.size(handle), fs.read)


def _rows(image: Image, table: str) -> dict[bytes, bytes]:
    for name, slices in image.tables():
        if name == table.encode():
            return dict(pair for pairs in slices for pair in pairs)
    return {}


class _Progress:
    """Logs how much of the database has been read, every few seconds."""

    def __init__(self, monotonic: Callable[[], float], log: Logger) -> None:
        self.revisions = 0
        self._monotonic = monotonic
        self._log = log
        self._next_log_time = monotonic() + PROGRESS_SECONDS

    def add(self, revisions: int, page_map: PageMap) -> None:
        self.revisions += revisions
        if self._monotonic() >= self._next_log_time:
            self._next_log_time += PROGRESS_SECONDS
            self._log.info(
                "database conversion in progress",
                revisions=self.revisions,
                percent=round(100 * page_map.fraction_read()),
            )


def _import(
    image: Image, backend: LmdbBackend, point: StartingPoint, limits: Limits, progress: _Progress
) -> None:
    meta = _rows(image, META)
    # etcd stores a storage version since 3.6, and keeps its member table up to date since then.
    is_member_table_reliable = STORAGE_VERSION in meta
    if not is_member_table_reliable and point.snapshot and not point.snapshot.data:
        raise FatalError(
            f"the snapshot file of index {point.snapshot.index}, which holds the members, is "
            "missing or damaged. Let etcd run until it has saved a new snapshot"
        )
    importer = Importer(
        backend, extra_tables=(MEMBERS, MEMBERS_REMOVED) if is_member_table_reliable else ()
    )
    page_map = PageMap(image.meta.high_water)
    for name, slices in image.tables(page_map):
        for rows in slices:
            importer.add(name, rows)
            if name == KEY.encode():
                progress.add(len(rows), page_map)
            if importer.is_flush_due:
                importer.flush()
    index = int.from_bytes(meta.get(CONSISTENT_INDEX, b""))
    membership = (
        Membership(backend)
        if is_member_table_reliable
        else _replay_membership(backend, point, index, limits)
    )
    membership.restore()
    membership.remove_v2_keys("", is_recursive=True)
    # etcd stores the term since 3.5. For an older database, take the term from the log.
    term = int.from_bytes(meta.get(TERM, b"")) or _term_at(point, index)
    # Derive the raft configuration from the members. The stored confState can't be used, because
    # after a restore it names the voters of the cluster that was backed up.
    backend.set_applied_position(index, term, encode_conf_state(_conf_state(membership, point)))
    importer.flush()


def _refuse_log_of_other_cluster(image: Image, point: StartingPoint) -> None:
    """Raise `FatalError` if the WAL belongs to another cluster than the database.

    The WAL is accepted if it mentions a member from the database's member table or from the
    snapshot file. That file is checked too, because the table may be outdated before etcd 3.6.

    Looking only for the WAL's owner would refuse a new member, which isn't in its own database
    until it has caught up."""
    ids_in_log = {decode_metadata(point.contents.metadata).node_id}
    for record in point.contents.snapshots:
        ids_in_log.update(record.conf_state.voters if record.conf_state else ())
    for entry in point.contents.entries:
        if entry.type != EntryType.NORMAL:
            change = decode_conf_change(entry)
            if isinstance(change, ConfChange):
                ids_in_log.add(change.node_id)
    if point.snapshot is not None and point.snapshot.data:  # the snapshot file exists
        conf_state = point.snapshot.conf_state
        if ids_in_log.intersection((*conf_state.voters, *conf_state.learners)):
            return
    stored = _rows(image, MEMBERS)
    if stored and not any(b"%x" % member_id in stored for member_id in ids_in_log):
        raise FatalError("the log belongs to another cluster. Is --wal-dir right?")


def _replay_membership(
    tables: Tables, point: StartingPoint, index: int, limits: Limits
) -> Membership:
    """Rebuild the membership as of raft entry `index`, and write it into the empty member
    tables."""
    if point.snapshot is not None and point.snapshot.data:
        store_legacy_membership(tables, decode_legacy_image(point.snapshot.data))
    membership = Membership(tables, limits.learners_max)
    membership.restore()
    for entry in point.contents.entries:
        if entry.data and entry.index <= index:
            _apply_to_membership(entry, membership)
    return membership


def _apply_to_membership(entry: Entry, membership: Membership) -> None:
    if entry.type != EntryType.NORMAL:
        change = decode_conf_change(entry)
        if isinstance(change, ConfChange):
            with suppress(RequestError):
                change_membership(change, entry.index, membership)
        return
    kind, request, _ = decode_command(entry.data, entry.index)
    if kind is Kind.LEGACY:
        apply_legacy(request, membership)
    elif kind is Kind.CLUSTER_VERSION_SET:
        membership.set_version(request.ver)
    elif kind is Kind.CLUSTER_MEMBER_ATTR_SET:
        attributes = request.member_attributes
        membership.set_attributes(request.member_ID, attributes.name, attributes.client_urls)


def _check_quota(backend: LmdbBackend, point: StartingPoint, quota_bytes: int) -> None:
    """Raise an error if the converted database is too large for the quota. Such a database would
    block writes in the whole cluster. The same data can need more space in LMDB than in bbolt."""
    applied = backend.applied_position.consistent_index
    unapplied_bytes = sum(
        len(entry.data) for entry in point.contents.entries if entry.index > applied
    )
    size = backend.size_bytes + unapplied_bytes
    if quota_bytes >= 0 and size > QUOTA_SHARE_MAX * quota_bytes:
        raise FatalError(
            f"the converted database would take {size} bytes of a quota of {quota_bytes}. Raise "
            f"--quota-backend-bytes, for example to {2 * size}, or compact the history first"
        )


def _has_tls_peers(backend: LmdbBackend, point: StartingPoint, replayed: Membership) -> bool:
    """Whether another member has a peer URL with TLS. The flags can't answer this, because
    `--initial-cluster` doesn't list the members that joined later.

    `replayed` has the changes of the whole log. The database may lack them, because etcd 3.4 saves
    its position in the log only with a write."""
    own_id = decode_metadata(point.contents.metadata).node_id
    stored = Membership(backend)
    stored.restore()
    members = {member.id: member for member in (*stored.members(), *replayed.members())}
    members.pop(own_id, None)
    peers = [member for member in members.values() if not replayed.is_removed(member.id)]
    return any(url.startswith(("https:", "unixs:")) for peer in peers for url in peer.peer_urls)


def _term_at(point: StartingPoint, index: int) -> int:
    snapshot = point.snapshot
    if snapshot is not None and snapshot.index == index:
        return snapshot.term
    return next((entry.term for entry in point.contents.entries if entry.index == index), 0)


def _conf_state(membership: Membership, point: StartingPoint) -> ConfState:
    """Return the raft configuration for the converted database. Learners stay learners, even if
    etcd 3.5.16 has wrongly recorded them as voters after `member update`."""
    ids = {member.id for member in membership.members()}
    learners = {member.id for member in membership.members() if member.is_learner}
    if point.snapshot is not None and point.snapshot.data:
        # The snapshot has both a member list and a raft configuration. If the list has a member as
        # a voter, but the configuration has it as a learner, the configuration is right.
        listed = decode_legacy_image(point.snapshot.data).members
        listed_voters = {member.id for member in listed if not member.is_learner}
        learners |= ids & listed_voters & set(point.snapshot.conf_state.learners)
    return ConfState(voters=tuple(sorted(ids - learners)), learners=tuple(sorted(learners)))


# -- LMDB to bbolt


def _open_backend(fs: FileSystem, path: str) -> closing[LmdbBackend]:
    return closing(LmdbBackend(path, map_bytes(file_bytes(fs, path))))


def _save_snapshot(
    snapshotter: Snapshotter,
    point: StartingPoint,
    position: AppliedPosition,
    membership: Membership,
) -> None:
    """Save a raft snapshot at the applied index, so that etcd doesn't replay older entries. etcd
    might fail to decode entries from earlier cluster versions (spec/raft-wire.md §5)."""
    index = position.consistent_index
    saved_index = point.snapshot.index if point.snapshot and point.snapshot.data else 0
    if index <= saved_index:
        return
    conf_state = ConfState(**decode_conf_state(position.conf_state))
    stored = point.contents.hard_state
    snapshot = Snapshot(index, _term_at(point, index), conf_state, encode_legacy_image(membership))
    snapshotter.save(snapshot)
    point.wal.save(HardState(stored.term, stored.vote, max(stored.commit, index)), [])
    point.wal.save_snapshot(index, snapshot.term, conf_state)
