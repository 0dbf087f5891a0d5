"""Loads a member's state from its data directory at every start (spec/storage.md §6).

A member without data creates a cluster or joins one. Any other member loads, in this order:

1. the backend (the LMDB database) and its applied index;
2. the newest valid snapshot;
3. raft's log, from the WAL; an incomplete last entry is cut off;
4. the leases, alarms, membership and key index, from the backend.

The member then applies the committed entries after the applied index again.

A start also continues a repair (`recovery/repair.py`). The member record, a small file with the
member's IDs and peers, then has a lost term: the raft term in which the member discarded its
damaged log.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from kvserver.app.recovery.force_new_cluster import removes_members, rewrite_for_new_cluster
from kvserver.apply.alarms import Alarms
from kvserver.auth.store import AuthStore
from kvserver.config import Config
from kvserver.errors import DamagedDatabase, DamagedLog, FatalError
from kvserver.lease.lessor import Lessor, ttl_seconds_min
from kvserver.limits import (
    BACKEND_HEADROOM_BYTES,
    BACKEND_MAP_BYTES_MIN,
    WAL_SEGMENT_BYTES,
    WorkLimits,
)
from kvserver.member.disk.defragmenter import database_sizes, log_defragment
from kvserver.member.state_machines import StateMachines
from kvserver.membership import Member, Membership, cluster_id, member_id
from kvserver.membership.codec import decode_conf_state, decode_member, encode_conf_context
from kvserver.observability.logs import Logger
from kvserver.raft.codec import encode_conf_change
from kvserver.raft.storage import MemoryStorage
from kvserver.raft.types import (
    ConfChange,
    ConfChangeType,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Snapshot,
)
from kvserver.rafthttp.admission.rule import has_run
from kvserver.rafthttp.joining import JoinedCluster
from kvserver.storage.backend.api import NO_PAUSE, FileBackend
from kvserver.storage.backend.lmdb import LmdbBackend
from kvserver.storage.bbolt.bump import ClockBump
from kvserver.storage.bbolt.restore import RESTORED_NAME, random_cluster_id
from kvserver.storage.datadir import refuse_unmounted
from kvserver.storage.filesystem import FileSystem, read_or_empty
from kvserver.storage.member_record import (
    RECORD_NAMES,
    MemberRecord,
    read_record,
    write_record,
)
from kvserver.storage.mvcc.store import Store
from kvserver.storage.snap.snapshotter import Snapshotter
from kvserver.storage.snap.starting_point import StartingPoint, StoredLog, open_starting_point
from kvserver.storage.wal.end_file import END_NAME, EndFile, read_end
from kvserver.storage.wal.payload import WalMetadata, decode_metadata, encode_metadata
from kvserver.storage.wal.segment import SegmentName, has_segments
from kvserver.storage.wal.wal import Wal

RESTORED_LOG_BYTES_MAX = 1 << 20
"""How much of two WALs is compared to find out whether both come from the same restore."""


@dataclass(frozen=True, slots=True)
class NewCluster:
    """The settings that a member without data needs to create a cluster or to join one."""

    name: str
    peer_urls: tuple[str, ...]
    token: str
    cluster: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    join: Callable[[], JoinedCluster] | None = None
    """A function that fetches the member list from an existing cluster. It is only set with
    `--initial-cluster-state existing`."""
    check: Callable[[int, int], None] | None = None
    """Takes the member ID and the cluster ID, and raises an error if the peers show that this
    member must not create that cluster."""
    validate: Callable[[], None] = lambda: None
    """Raises an error for contradictory flags. Only called if the member has no data yet."""
    is_forced: bool = False
    """Whether `--force-new-cluster` is set: this member keeps its data and removes all other
    members."""
    before_forcing: Callable[[int, bool], None] = lambda member_id, removes_members: None
    """Called before a forced start changes the log, with the member ID and whether other members
    will be removed. Raises an error to refuse the start."""
    forced_bump: ClockBump | None = None
    """How far a forced start that removes members raises the revision."""
    lone_cluster_id: int = field(default_factory=random_cluster_id)
    """The ID of the cluster, if this member creates it alone."""

    def members(self) -> list[Member]:
        """The initial members, in ascending id order."""
        cluster = self.cluster or {self.name: self.peer_urls}
        members = [
            Member(member_id(urls, self.token), tuple(urls), name) for name, urls in cluster.items()
        ]
        return sorted(members, key=lambda member: member.id)


@dataclass(slots=True)
class Recovered:
    """The state of a member, as recovered from its data directory."""

    record: MemberRecord
    wal: Wal
    snapshotter: Snapshotter
    backend: FileBackend
    raft_storage: MemoryStorage
    applied_index: int
    snapshot_index: int
    known_members: tuple[Member, ...] = ()
    """The member list of the cluster that this member is joining. It is used until this member has
    received the cluster's raft log."""
    was_empty: bool = False
    """Whether this start has found no data, and has created or joined a cluster."""
    has_restore_marker: bool = False
    """Whether a restore has left it to the server to raise the revision."""

    @property
    def member_id(self) -> int:
        return self.record.member_id

    @property
    def cluster_id(self) -> int:
        return self.record.cluster_id


def recover(
    fs: FileSystem,
    snap_dir: str,
    wal_dir: str,
    new_cluster: NewCluster,
    quota_bytes: int,
    log: Logger,
    open_backend: Callable[[str, int], FileBackend] = LmdbBackend,
    segment_bytes: int = WAL_SEGMENT_BYTES,
    records_fs: FileSystem | None = None,
) -> Recovered:
    """Load a member's state from its data directory, or create a new cluster if the directory is
    empty. Only the test simulator passes the arguments after `log`.

    Raises `DamagedLog` or `DamagedDatabase` for damaged files, and `FatalError` for wrong flags."""
    records_fs = records_fs or fs
    directory = os.path.dirname(snap_dir)
    stored = read_record(records_fs, directory)
    end = read_end(records_fs, directory)
    record = stored or MemberRecord(0, 0)
    lost_term = max(record.lost_term, end.lost_term if end else 0)
    record = record._replace(lost_term=lost_term)
    snapshotter = Snapshotter(fs, snap_dir, log)
    backend_path = os.path.join(snap_dir, "db")
    is_new = not has_segments(fs, wal_dir)
    refuse_unmounted(fs, directory, record, wal_dir)
    backend = open_backend(backend_path, map_bytes(quota_bytes))
    for path in backend.removed_temporaries:
        log.warn("removed a left-over file", path=path)
    if not is_new:
        if not stored and not end:
            _refuse_log_from_before_restore(fs, directory, wal_dir, backend)
        point = open_starting_point(
            fs, wal_dir, snapshotter, synced=end, segment_bytes=segment_bytes, log=log
        )
        if not lost_term and _was_added_again(point, new_cluster):
            point.wal.close()
            _delete_unused_log(fs, wal_dir, records_fs, directory)
            recovered = _create(fs, wal_dir, new_cluster, snapshotter, backend, log, segment_bytes)
        else:
            recovered = _reopen(fs, record, point, new_cluster, snapshotter, backend, log)
    elif stored or end or backend.applied_position.consistent_index:
        raise DamagedLog(
            f"{directory!r} holds a member's data but {wal_dir!r} holds no log: the "
            "write-ahead log is missing, or --wal-dir is wrong"
        )
    else:
        recovered = _create(fs, wal_dir, new_cluster, snapshotter, backend, log, segment_bytes)
    # Start to record the WAL's end only now, when the WAL is known to be intact and to contain this
    # member's latest term.
    recovered.wal.record_end_in(EndFile(records_fs, directory, lost_term))
    volumes = tuple(
        os.path.relpath(path, directory)
        for path in (snap_dir, wal_dir)
        if os.path.dirname(path) != directory or fs.volume(path) != fs.volume(directory)
    )
    wal_path = os.path.relpath(wal_dir, directory)
    recovered.record = recovered.record._replace(wal_dir=wal_path, volumes=volumes)
    write_record(records_fs, directory, recovered.record)
    recovered.has_restore_marker = fs.exists(os.path.join(directory, RESTORED_NAME))
    return recovered


def _was_added_again(point: StartingPoint, new_cluster: NewCluster) -> bool:
    """Whether the member has only ever waited to join, and now has another ID in the cluster."""
    contents = point.contents
    if not new_cluster.join or point.snapshot or contents.entries or contents.hard_state.term:
        return False
    new_cluster.validate()
    joined = new_cluster.join()
    return decode_metadata(contents.metadata) != WalMetadata(joined.member_id, joined.cluster_id)


def _delete_unused_log(
    fs: FileSystem, wal_dir: str, records_fs: FileSystem, directory: str
) -> None:
    """Delete a WAL without entries. The records go first, because they make a missing WAL count as
    damage."""
    for name in {*RECORD_NAMES, END_NAME} & set(records_fs.listdir(directory)):
        records_fs.unlink(os.path.join(directory, name))
    records_fs.sync_dir(directory)
    fs.unlink(os.path.join(wal_dir, str(SegmentName(0, 0))))


def _refuse_log_from_before_restore(
    fs: FileSystem, directory: str, wal_dir: str, backend: FileBackend
) -> None:
    """Raise `FatalError` if `wal_dir` holds an old WAL, while a restore has written a new WAL into
    `directory`.

    Comparing IDs can't detect this, because a restore with the same token creates the same IDs.

    Only a newly restored database is checked: in such a database, no member has client URLs yet.
    Other databases aren't checked, because a migrated member may have an outdated WAL in
    `directory`, and must still start."""
    members = [decode_member(row) for _, row in backend.items("members")]
    if not members or any(map(has_run, members)):
        return
    restored_dir = os.path.join(directory, "wal")
    first_segment = str(SegmentName(0, 0))
    restored_log = read_or_empty(
        fs, os.path.join(restored_dir, first_segment), RESTORED_LOG_BYTES_MAX
    )
    given_log = read_or_empty(fs, os.path.join(wal_dir, first_segment), RESTORED_LOG_BYTES_MAX)
    if restored_log and restored_log != given_log:
        backend.close()
        raise FatalError(
            f"this member was restored with the log in {restored_dir!r}, but --wal-dir {wal_dir!r} "
            "holds another log. Move that log away and put the restored log in its place, or start "
            "without --wal-dir"
        )


def _create(
    fs: FileSystem,
    wal_dir: str,
    new_cluster: NewCluster,
    snapshotter: Snapshotter,
    backend: FileBackend,
    log: Logger,
    segment_bytes: int,
) -> Recovered:
    own_id, cluster, known_members = _choose_ids(new_cluster)
    metadata = encode_metadata(WalMetadata(own_id, cluster))
    wal = Wal.create(fs, wal_dir, metadata, segment_bytes=segment_bytes, log=log)
    ids = {"cluster_id": f"{cluster:x}", "local_member_id": f"{own_id:x}"}
    if new_cluster.join is not None:
        storage = MemoryStorage()  # the leader sends everything (spec/cluster.md §2.2)
        log.info("joining a cluster", **ids)
    else:
        hard_state, entries = _first_entries(new_cluster)
        wal.save(hard_state, entries)
        storage = MemoryStorage(hard_state=hard_state, entries=entries)
        log.info("created a new cluster", **ids)
    record = MemberRecord(own_id, cluster).with_members(known_members or new_cluster.members())
    recovered = Recovered(record, wal, snapshotter, backend, storage, 0, 0, known_members)
    return replace(recovered, was_empty=True)


def defragment_above_threshold(backend: FileBackend, threshold_bytes: int, log: Logger) -> None:
    """Defragment before clients are served, if at least `threshold_bytes` can be freed
    (`--bootstrap-defrag-threshold-megabytes`)."""
    sizes = database_sizes(backend) | {"defrag_threshold_bytes": threshold_bytes}
    if backend.size_bytes - backend.size_in_use_bytes < threshold_bytes:
        log.info("Skipping defragmentation", **sizes)
        return
    log.info("starting defragment", **sizes)
    while job := backend.begin_defragment():
        job.run(NO_PAUSE)
        outcome, close = backend.finish_defragment(job)
        close.run(NO_PAUSE)
        if outcome.is_finished:
            log_defragment(log, outcome)
            return


def map_bytes(quota_bytes: int) -> int:
    """Return the size of the backend's memory map: twice the quota plus headroom, so that a flush
    never fills it."""
    return max(BACKEND_MAP_BYTES_MIN, 2 * max(quota_bytes, 0) + BACKEND_HEADROOM_BYTES)


def _choose_ids(new_cluster: NewCluster) -> tuple[int, int, tuple[Member, ...]]:
    """Return the member ID, the cluster ID and (if joining) the existing members, for a new
    member."""
    new_cluster.validate()
    if new_cluster.join is not None:
        joined = new_cluster.join()
        return joined.member_id, joined.cluster_id, joined.members
    own_id = member_id(new_cluster.peer_urls, new_cluster.token)
    founders = [member.id for member in new_cluster.members()]
    cluster = cluster_id(founders) if len(founders) > 1 else new_cluster.lone_cluster_id
    if new_cluster.check is not None:
        new_cluster.check(own_id, cluster)
    return own_id, cluster, ()


def _first_entries(new_cluster: NewCluster) -> tuple[HardState, list[Entry]]:
    """Return the initial hard state and raft log of a new cluster. The log has one conf change per
    member, and is the same on every member (spec/cluster.md §2.1, spec/raft-wire.md §4.1)."""
    entries = []
    for index, member in enumerate(new_cluster.members(), 1):
        change = ConfChange(0, ConfChangeType.ADD_NODE, member.id, encode_conf_context(member))
        entries.append(Entry(index, 1, EntryType.CONF_CHANGE, encode_conf_change(change)))
    return HardState(1, 0, len(entries)), entries


def _reopen(
    fs: FileSystem,
    record: MemberRecord,
    point: StartingPoint,
    new_cluster: NewCluster,
    snapshotter: Snapshotter,
    backend: FileBackend,
    log: Logger,
) -> Recovered:
    record = check_and_adopt_wal_ids(record, point.contents.metadata)
    if record.lost_term:
        known_members = _resume_repair(point, record, new_cluster, log)
    else:
        known_members = _finish_bootstrap(point, record.member_id, new_cluster)
    snapshot_index = point.snapshot_index
    _finish_snapshot_install(fs, snapshotter, backend, snapshot_index, log)
    applied = backend.applied_position.consistent_index
    check_indexes(point, applied)
    members = [decode_member(row) for _, row in backend.items("members")]
    if not record.peers:
        record = record.with_members(members)
    if not known_members and record.member_id not in [member.id for member in members]:
        # The member was stopped while it was joining, so use the list that it got then.
        known_members = _recorded_members(record)
    storage = _raft_storage(point, backend, record.member_id, new_cluster, log)
    log.info("the server is already initialized as member before, starting as etcd member...")
    log.info(
        "restarting local member",
        cluster_id=f"{record.cluster_id:x}",
        local_member_id=f"{record.member_id:x}",
        commit_index=storage.hard_state.commit,
        applied_index=applied,
        snapshot_index=snapshot_index,
    )
    return Recovered(
        record, point.wal, snapshotter, backend, storage, applied, snapshot_index, known_members
    )


def check_and_adopt_wal_ids(record: MemberRecord, wal_metadata: bytes) -> MemberRecord:
    """Check that the WAL belongs to the member of `record`, and raise `FatalError` otherwise.
    Return `record` with the WAL's member ID and cluster ID. A record with the member ID 0 accepts
    any WAL."""
    metadata = decode_metadata(wal_metadata)
    if record.member_id not in (0, metadata.node_id):
        raise FatalError(
            f"the log belongs to member {metadata.node_id:x}, but the data directory to member "
            f"{record.member_id:x}. Is --wal-dir right?"
        )
    return record._replace(member_id=metadata.node_id, cluster_id=metadata.cluster_id)


def _finish_snapshot_install(
    fs: FileSystem, snapshotter: Snapshotter, backend: FileBackend, snapshot_index: int, log: Logger
) -> None:
    """Install the leader's database if the process was killed after recording its snapshot."""
    received = snapshotter.database_path(snapshot_index)
    if backend.applied_position.consistent_index < snapshot_index and fs.exists(received):
        log.info("installing a received database", path=received)
        backend.check(received)
        backend.adopt(received).run(NO_PAUSE)


def check_indexes(point: StoredLog, applied: int) -> None:
    """Raise `DamagedDatabase` if the backend is behind the snapshot, and `DamagedLog` if the log
    lacks an applied or committed entry. `applied` is the backend's applied index."""
    snapshot_index = point.snapshot_index
    last = point.last_index
    if applied < snapshot_index:
        raise DamagedDatabase(
            f"the backend (index {applied}) does not match with snapshot (index {snapshot_index}): "
            "the backend's file was lost or replaced"
        )
    commit = point.contents.hard_state.commit
    if applied > last:
        raise DamagedLog(
            f"the backend has applied entry {applied}, but the log ends at {last}: the write-ahead "
            "log was damaged or replaced"
        )
    if commit > last:
        raise DamagedLog(
            f"entry {commit} is committed, but the log ends at {last}: the write-ahead log was "
            "damaged or replaced"
        )


def _raft_storage(
    point: StartingPoint, backend: FileBackend, own_id: int, new_cluster: NewCluster, log: Logger
) -> MemoryStorage:
    """Return raft's log for the member with the ID `own_id`. With `--force-new-cluster`, first
    append entries that remove the other members."""
    stored = point.contents.hard_state
    entries = point.contents.entries
    applied = backend.applied_position.consistent_index
    hard_state = HardState(stored.term, stored.vote, max(point.commit_index, applied))
    conf_state = _conf_state(backend, point.snapshot)
    if new_cluster.is_forced:
        hard_state, entries, added_entries = rewrite_for_new_cluster(
            own_id, hard_state, entries, conf_state, applied, new_cluster.forced_bump
        )
        new_cluster.before_forcing(own_id, removes_members(added_entries))
        log.warn("forcing a new cluster with only this member", commit_index=hard_state.commit)
        point.wal.save(hard_state, added_entries)
    return MemoryStorage(
        snapshot=point.snapshot or Snapshot(0, 0, ConfState()),
        hard_state=hard_state,
        entries=entries,
        conf_state=conf_state,
    )


def _resume_repair(
    point: StartingPoint, record: MemberRecord, new_cluster: NewCluster, log: Logger
) -> tuple[Member, ...]:
    """Continue a repair that has discarded this member's log, and move the member to a term after
    the lost term. Return the members that can send the log again, or no members if the repair is
    complete. It is complete once the log has a committed entry from after the lost term."""
    contents = point.contents
    if point.committed_term > record.lost_term:
        return ()
    if new_cluster.is_forced:
        raise FatalError(
            "this member is being repaired and lacks data: "
            "use --force-new-cluster on another member"
        )
    if contents.hard_state.term <= record.lost_term:
        contents.hard_state = HardState(record.lost_term + 1, 0, contents.hard_state.commit)
        point.wal.save(contents.hard_state, [])
    log.warn("this member is being repaired; it serves no clients until it has the leader's data")
    return _recorded_members(record)


def _recorded_members(record: MemberRecord) -> tuple[Member, ...]:
    return tuple(Member(p.id, p.peer_urls, is_learner=p.is_learner) for p in record.peers)


def _finish_bootstrap(
    point: StartingPoint, own_id: int, new_cluster: NewCluster
) -> tuple[Member, ...]:
    """Complete a first start that was interrupted while the WAL was still empty. `own_id` is the
    member ID in the WAL. Return the members of the cluster to join, if any."""
    contents = point.contents
    if point.snapshot or contents.entries:
        return ()
    new_cluster.validate()
    if new_cluster.join is not None:
        return new_cluster.join().members
    if contents.hard_state != HardState():
        return ()
    if own_id != member_id(new_cluster.peer_urls, new_cluster.token):
        raise FatalError(
            "the log is empty and belongs to a member with other peer URLs or another cluster "
            "token: remove the data directory, or use the same flags as at the first start"
        )
    contents.hard_state, contents.entries = _first_entries(new_cluster)
    point.wal.save(contents.hard_state, contents.entries)
    return ()


def _conf_state(backend: FileBackend, snapshot: Snapshot | None) -> ConfState:
    """Return the raft configuration at the applied index."""
    if backend.applied_position.conf_state:
        return ConfState(**decode_conf_state(backend.applied_position.conf_state))
    return snapshot.conf_state if snapshot else ConfState()


def make_state(
    backend: FileBackend,
    membership: Membership,
    auth: AuthStore,
    config: Config,
    limits: WorkLimits,
) -> StateMachines:
    """Create empty state machines."""
    lessor = Lessor(
        ttl_min=ttl_seconds_min(config.election_ticks, config.heartbeat_seconds),
        checkpoints=config.has_feature("LeaseCheckpoint"),
    )
    store = Store(backend, lessor, limits)
    store.compactions.batch_revisions = config.compaction_batch_limit
    return StateMachines(store, lessor, Alarms(backend), membership, auth)
