"""Repairs a member whose files are damaged, from the other members (docs/guides/damage.md).

Every kind of damage is repaired in the same way:

1. The member waits until the other members have a quorum without it.
2. It checks that they have all of its committed data, and that its own disks are writable and have
   enough free space.
3. It sets its log and database aside by renaming them to *.damaged.
4. It starts again with an empty log and its old ID. The leader sends it all data, as it would to a
   new member.

A refill (rafthttp/admission) uses steps 3 and 4 for a directory that is empty or outdated.

`raft.Config.lost_term` explains how raft stays safe although the member has lost its votes and
entries."""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass, replace
from itertools import count

from kvserver import guides
from kvserver.app.recovery.disk_space import Disks
from kvserver.app.recovery.known_history import HistoryMismatch, KnownHistory, ReadTable
from kvserver.app.recovery.remedy import others_form_majority
from kvserver.config import Config
from kvserver.errors import DamagedData, DamagedDatabase, DamagedLog, FatalError
from kvserver.limits import WAL_SEGMENT_BYTES
from kvserver.membership import Member
from kvserver.observability.logs import Logger
from kvserver.platform.clock import Clock
from kvserver.platform.system import BAD_SECTOR
from kvserver.raft.errors import AcknowledgedEntriesLost, OutdatedCopy
from kvserver.rafthttp.admission.facts import Facts, Stage
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.admission.new_term import end_term, has_quorum
from kvserver.rafthttp.admission.newcomer import Refill
from kvserver.rafthttp.admission.rule import Own, merge_highest
from kvserver.rafthttp.http_client import HttpClient, PeerUnreachable
from kvserver.rafthttp.joining import members_of
from kvserver.storage.backend.intact_rows import scan_table
from kvserver.storage.datadir import DataDir, data_directories, data_files, refuse_unmounted
from kvserver.storage.directory_file import read_directories, write_directories
from kvserver.storage.filesystem import (
    FileSystem,
    closing_handle,
    file_bytes,
    write_file,
)
from kvserver.storage.last_use_file import LAST_USE_NAME
from kvserver.storage.member_record import (
    WHOLE_DIRECTORY,
    MemberRecord,
    Repair,
    read_record,
    write_record,
)
from kvserver.storage.wal.end_file import END_NAME, WalEnd, read_end, write_end
from kvserver.storage.wal.payload import WalMetadata, encode_metadata
from kvserver.storage.wal.segment import DAMAGED_SUFFIX, NEXT_NAMES, SET_ASIDE_SUFFIX
from kvserver.storage.wal.wal import Wal

DAMAGE = (DamagedDatabase, DamagedLog)
"""The errors that start a repair."""
REPAIRS_MAX = 3
REPAIR_PERIOD_DAYS = 7
"""A member repairs itself at most `REPAIRS_MAX` times in this many days."""
RETRY_SECONDS = 0.5
ATTEMPTS_PER_LOG_MESSAGE = 60
DISCARDING = 2**64 - 1
"""An impossibly high WAL segment number that marks a repair in progress.

It is recorded as the WAL's end while the files are set aside. If the member crashes meanwhile, its
log looks truncated at the next start, so the repair continues."""


@dataclass(frozen=True, slots=True)
class SelfRepair:
    """The repair of a stopped member. The caller holds the lock of the data directory."""

    config: Config
    fs: FileSystem
    layout: DataDir
    client: HttpClient
    clock: Clock
    log: Logger
    segment_bytes: int = WAL_SEGMENT_BYTES
    read_table: ReadTable = scan_table

    async def run(self, damage: FatalError) -> None:
        """Prepare the data directory for a start that gets all data from the leader. Waits until
        the other members have a quorum. Raises `FatalError`, and changes nothing, if the member
        must not or cannot be repaired. That is a `DamagedData` if it needs another remedy."""
        record = read_record(self.fs, self.layout.member)
        end = read_end(self.fs, self.layout.member)
        reason = str(damage)
        if record is not None:
            self._refuse_other_wal_directory(record, reason)
        may_repair = self.config.self_repair and not self.config.force_new_cluster
        if not may_repair or record is None or end is None:
            raise damage
        if end.sequence != DISCARDING:
            self._refuse_repeated_damage(record, reason)
            refuse_unmounted(self.fs, self.layout.member, record, self.layout.wal)
            fs = self.fs
            layout = self.layout
            history = await asyncio.to_thread(KnownHistory.read, fs, layout, self.read_table)
            history = replace(history, commit_index=max(history.commit_index, record.lost_index))
            members = await self._wait_for_majority(record, history, end.term, reason)
            self.log.error("repairing this member from the others", damage=reason)
            part = "database" if isinstance(damage, DamagedDatabase) else "log"
            repairs = (*record.repairs, Repair(self.clock.wall(), part))[-REPAIRS_MAX:]
            record = record.with_members(members)
            record = record._replace(repairs=repairs, lost_index=history.commit_index)
            end = self._record_repair_start(record, end)
        self._replace_files(record, end)

    def refill(self, refill: Refill) -> None:
        """Prepare the data directory for a start that gets all data from the leader, after the
        other members have let this member in."""
        fs = self.fs
        directory = self.layout.member
        record = read_record(fs, directory)
        assert record is not None, "every start writes the record"
        repairs = (*record.repairs, Repair(self.clock.wall(), WHOLE_DIRECTORY))[-REPAIRS_MAX:]
        record = record.with_members(refill.members)._replace(repairs=repairs, lost_index=0)
        # The file lacks the requests that the member has served from another directory.
        if fs.exists(last_use := os.path.join(directory, LAST_USE_NAME)):
            fs.unlink(last_use)
        # After a crash, the old generation keeps the old files out of the cluster.
        old_generation = read_directories(fs, directory).generation
        write_directories(fs, directory, refill.record._replace(generation=old_generation))
        write_record(fs, directory, record)
        marker = WalEnd(DISCARDING, 0, refill.lost_term, lost_term=refill.lost_term)
        write_end(fs, directory, marker)
        if not refill.had_data:
            for path in data_files(fs, self.layout):
                if not path.endswith(DAMAGED_SUFFIX):
                    fs.unlink(path)
        self._replace_files(record, marker)
        write_directories(fs, directory, refill.record)
        self.log.warn("this member had an empty or outdated data directory, and is refilled")

    def is_old_copy(self, error: BaseException) -> bool:
        """Whether `error` calls for `supersede` instead of a repair. Only a refill counts as a
        repeated mistake, so lost entries are repaired only if etcd members prevent a refill."""
        if not isinstance(error, AcknowledgedEntriesLost):
            return isinstance(error, OutdatedCopy)
        member = read_record(self.fs, self.layout.member)
        known = read_directories(self.fs, self.layout.member).ids
        voters = [peer.id for peer in member.peers if not peer.is_learner] if member else []
        return bool(member) and all(voter in known for voter in voters)

    def supersede(self, cause: FatalError) -> None:
        """Record that this directory is an old copy, so that it asks for a refill at its next
        start. Raises `FatalError`, and changes nothing, if the member must not repair itself."""
        if not self.config.self_repair:
            raise FatalError(
                f"{cause}. Its data directory is an old copy. Start it with the latest one, or "
                "once without --self-repair=false, so that it gets the other members' data"
            )
        directory = self.layout.member
        member = read_record(self.fs, directory)
        assert member is not None, "every start writes the record"
        record = read_directories(self.fs, directory)
        generations = merge_highest(record.generations, {member.member_id: record.generation + 1})
        write_directories(self.fs, directory, record._replace(generations=generations))
        self.log.warn("this member's data directory is an old copy", cause=str(cause))

    def _refuse_other_wal_directory(self, record: MemberRecord, reason: str) -> None:
        """Raise `FatalError` if --wal-dir has changed. A wrong directory looks like a lost log, and
        may hold the log of another member."""
        earlier = os.path.abspath(os.path.join(self.layout.member, record.wal_dir))
        if earlier != os.path.abspath(self.layout.wal):
            raise FatalError(
                f"{reason}. When this member last ran, its log was in {earlier!r}: start it with "
                "that --wal-dir. Nothing was changed"
            )

    def _refuse_repeated_damage(self, record: MemberRecord, reason: str) -> None:
        since = self.clock.wall() - REPAIR_PERIOD_DAYS * 86_400
        recent_repairs = [
            repair
            for repair in record.repairs
            if repair.wall_seconds > since and repair.part != WHOLE_DIRECTORY
        ]
        if len(recent_repairs) >= REPAIRS_MAX:
            raise DamagedData(
                f"{reason}. This member was already repaired {REPAIRS_MAX} times in "
                f"{REPAIR_PERIOD_DAYS} days, so it needs a new disk"
            )

    # -- the other members

    async def _wait_for_majority(
        self, record: MemberRecord, history: KnownHistory, term: int, reason: str
    ) -> tuple[Member, ...]:
        """Ask the other members to begin a later Raft term than `term`, this member's last term.
        Wait until they have committed an entry in the later term, and return their member list.

        `reason` describes the damage, for messages."""
        identity = Identity(record.member_id, record.cluster_id)
        other_peers = [peer for peer in record.peers if peer.id != record.member_id]
        attempts = count()
        urls = [url for peer in other_peers for url in peer.peer_urls]
        # Also try the URLs in --initial-cluster, because the other members may have moved while
        # this member was down.
        urls += self.config.other_peer_urls
        while True:
            for url in dict.fromkeys(urls):
                members = await self._checked_members(url, record, history, reason)
                if await end_term(self.client, identity, members, term):
                    return members
            if not others_form_majority(record):
                raise DamagedData(
                    f"{reason}. This member can't repair itself, because its cluster has no "
                    "majority without it"
                )
            if next(attempts) % ATTEMPTS_PER_LOG_MESSAGE == 0:
                self.log.error(
                    "this member is damaged, and waits for a healthy majority to repair it",
                    damage=reason,
                    advice="Start the other members. If they have new addresses, list those in "
                    "--initial-cluster",
                    guide=guides.command("damage#a-member-repairs-itself"),
                )
            await asyncio.sleep(RETRY_SECONDS)

    async def _checked_members(
        self, url: str, record: MemberRecord, history: KnownHistory, reason: str
    ) -> tuple[Member, ...]:
        """Return the current members if the peer at `url` belongs to this cluster and has a quorum,
        and otherwise no members. Raises `FatalError` if this member must not discard its data."""
        try:
            if not await has_quorum(self.client, url):
                return ()
            listing = members_of(await self.client.request(url, "GET", "/members"))
            if listing is None:
                return ()
            cluster_id, members = listing
            if cluster_id != record.cluster_id:
                return ()
            listed = next((member for member in members if member.id == record.member_id), None)
            if listed is None:
                raise HistoryMismatch(
                    "this member was removed, or never belonged to the other members' cluster"
                )
            directories = read_directories(self.fs, self.layout.member)
            facts = Facts(record.member_id, cluster_id, Stage.MEMBER, directories)
            own = Own(facts, [member.id for member in members if not member.is_learner])
            database_bytes, log_bytes = await history.compare(self.client, url, own, listed)
        except PeerUnreachable:
            return ()
        except HistoryMismatch as error:
            raise FatalError(
                f"{reason}. This member isn't repaired, because it may have data that the others "
                f"lack: {error}. Nothing was changed. If they have started with empty or old data "
                "directories, stop them, and restore their directories or salvage this member's "
                "data. If their data is right, replace this member"
            ) from None
        self._check_disks(database_bytes, log_bytes, reason)
        return members

    # -- the files

    def _check_disks(self, database_bytes: int, log_bytes: int, reason: str) -> None:
        """Raise `FatalError` unless all files of a repair can be written. The arguments are the
        sizes of a peer's database and of the log that the peer would send, or 0 if unknown."""
        fs = self.fs
        layout = self.layout
        disks = Disks(fs, layout, self.segment_bytes)
        try:
            self._try_writing(layout.member)
            self._try_writing(disks.wal)
            can_shrink = self._try_writing(layout.snap)
            sizes = {path: self._size_bytes(path) for path in data_files(fs, layout)}
        except OSError as error:
            raise FatalError(
                f"{reason}. This member can't repair itself: {error}. Nothing was changed"
            ) from error
        if not database_bytes:
            # etcd reports no sizes, so assume the size of this member's database. If etcd's log
            # then fills the disk, `datadir.make_room` deletes the *.damaged files.
            database_bytes = sizes.get(layout.database, 0)
        # The received database is converted into a second file. That needs twice the space, unless
        # the file system can shrink the first file meanwhile.
        if not can_shrink:
            database_bytes *= 2
        # `_record_repair_start` deletes the damaged files of the previous repair.
        reused = {path: size for path, size in sizes.items() if path.endswith(DAMAGED_SUFFIX)}
        if shortage := disks.shortage(database_bytes, log_bytes, reused):
            raise FatalError(
                f"{reason}. For a repair, {shortage}. Nothing was changed. Enlarge the disk or "
                "delete other files, and start again"
            )

    def _try_writing(self, directory: str) -> bool:
        """Create and delete a file. Return whether parts of a file can be deallocated there."""
        fs = self.fs
        path = os.path.join(directory, NEXT_NAMES[0])
        write_file(fs, path, b"")
        with closing_handle(fs, fs.open(path)) as handle:
            can_shrink = fs.deallocate(handle, 0, 1)
        fs.unlink(path)
        return can_shrink

    def _size_bytes(self, path: str) -> int:
        try:
            return file_bytes(self.fs, path)
        except OSError as error:
            if error.errno not in BAD_SECTOR:
                raise
            return 0

    def _record_repair_start(self, record: MemberRecord, end: WalEnd) -> WalEnd:
        """Delete the damaged files of the previous repair, and record on disk that a new repair has
        begun. The last step writes and returns a marker: a WAL end with the segment `DISCARDING`.
        Until then, the member can still start on its old files."""
        fs = self.fs
        directory = self.layout.member
        for path in data_files(fs, self.layout):
            if path.endswith(DAMAGED_SUFFIX):
                fs.unlink(path)
        self._sync_directories()
        write_file(fs, os.path.join(directory, END_NAME + DAMAGED_SUFFIX), end.encode())
        write_record(fs, directory, record)
        marker = WalEnd(DISCARDING, 0, end.term, lost_term=end.term)
        write_end(fs, directory, marker)
        return marker

    def _replace_files(self, record: MemberRecord, marker: WalEnd) -> None:
        """Rename the WAL and the database, and create an empty WAL. It is safe to call this again
        after a crash."""
        fs = self.fs
        write_record(fs, self.layout.member, record._replace(lost_term=marker.lost_term))
        suffix = _suffix_of_old_files(record)
        for path in data_files(fs, self.layout):
            if fs.exists(path + suffix):
                fs.unlink(path)  # an interrupted attempt has created it
            elif not path.endswith(DAMAGED_SUFFIX):
                fs.rename(path, path + suffix)
        self._sync_directories()
        metadata = encode_metadata(WalMetadata(record.member_id, record.cluster_id))
        Wal.create(
            fs, self.layout.wal, metadata, segment_bytes=self.segment_bytes, allows_other_files=True
        ).close()
        write_end(fs, self.layout.member, marker._replace(sequence=0))
        paths = [
            f"{directory}/*{suffix}"
            for directory in data_directories(fs, self.layout)
            if any(name.endswith(suffix) for name in fs.listdir(directory))
        ]
        if paths:
            until = "the next repair" if suffix == DAMAGED_SUFFIX else "you delete them"
            self.log.warn(
                f"renamed this member's old log and database; they are kept until {until}",
                paths=paths,
            )

    def _sync_directories(self) -> None:
        for directory in data_directories(self.fs, self.layout):
            self.fs.sync_dir(directory)


def _suffix_of_old_files(record: MemberRecord) -> str:
    """Return what the latest repair appends to the names of the old files. Those of a refill are
    intact, so they get names that no later repair deletes."""
    if record.repairs and record.repairs[-1].part == WHOLE_DIRECTORY:
        return f".{record.repairs[-1].wall_seconds:.3f}{SET_ASIDE_SUFFIX}"
    return DAMAGED_SUFFIX
