"""Repairs a member whose files are damaged, from the other members (docs/guides/damage.md).

Every kind of damage has the same remedy. The member waits until the others have a quorum without
it, sets its log and database aside, and starts with an empty log under its old ID. The leader then
sends it everything, as to a new member. `raft.Config.lost_term` makes that safe."""

from __future__ import annotations

import asyncio
import os
import re
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

from kvserver.app.bootstrap import with_members
from kvserver.config import Config
from kvserver.errors import DamagedDatabase, DamagedLog, FatalError
from kvserver.limits import WAL_SEGMENT_BYTES
from kvserver.membership import Member
from kvserver.observability.logs import Logger
from kvserver.platform.clock import Clock
from kvserver.rafthttp.http_client import HttpClient, PeerUnreachable
from kvserver.rafthttp.identity import Identity
from kvserver.rafthttp.joining import members_of
from kvserver.rafthttp.new_term import end_term, has_quorum
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import FileSystem
from kvserver.storage.member_record import MemberRecord, Peer, Repair, read_record, write_record
from kvserver.storage.wal.end_file import WalEnd, read_end, write_end
from kvserver.storage.wal.payload import WalMetadata, encode_metadata
from kvserver.storage.wal.segment import DAMAGED_SUFFIX
from kvserver.storage.wal.wal import Wal

DAMAGE = (DamagedDatabase, DamagedLog)
"""The errors that a repair can remove."""
REPAIRS_MAX = 3
REPAIRS_DAYS = 7
"""A member repairs itself at most `REPAIRS_MAX` times in this many days."""
DATA_FILE = re.compile(
    r"(db(\.tmp\.\d+)?|[0-9a-f]{16}(-[0-9a-f]{16})?\.(snap|snap\.db|wal))(\.broken)?(\.damaged)?"
)
"""The names of a member's own files. Others, such as an operator's `db.bak`, are left alone."""
RETRY_SECONDS = 0.5
ATTEMPTS_PER_MESSAGE = 60
DISCARDING = 2**64 - 1
"""The segment number that is recorded as the WAL's end while files are set aside. No WAL reaches
it, so a start after a crash finds the log damaged, and continues the repair."""
WITHOUT_MAJORITY = (
    "Nothing was changed. If another member has intact data, start it with --force-new-cluster. "
    "Otherwise restore a backup, or copy what is intact with `kvutl salvage`"
)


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

    async def run(self, damage: FatalError) -> None:
        """Prepare the data directory for a start that gets all data from the leader. Waits until
        the other members have a quorum. Raises `FatalError`, and changes nothing, if the member
        must not or cannot be repaired."""
        record = read_record(self.fs, self.layout.member)
        end = read_end(self.fs, self.layout.member)
        if not self.config.self_repair or self.config.force_new_cluster or not (record and end):
            raise damage
        reason = str(damage).split(". ")[0]  # without the advice for a repair by hand
        self._refuse_other_wal_directory(record, reason)
        if end.sequence != DISCARDING:
            self._refuse_repeated_damage(record, reason)
            members = await self._wait_for_majority(record, end.term, damage, reason)
            self.log.error("repairing this member from the others", damage=reason)
            part = "database" if isinstance(damage, DamagedDatabase) else "log"
            end = self._begin(with_members(record, members), end, part)
        self._replace_files(record, end)

    def _refuse_other_wal_directory(self, record: MemberRecord, reason: str) -> None:
        """A wrong --wal-dir looks like a lost log, and may hold the log of another member."""
        earlier = os.path.abspath(os.path.join(self.layout.member, record.wal_dir))
        if earlier != os.path.abspath(self.layout.wal):
            raise FatalError(
                f"{reason}. When this member last ran, its log was in {earlier!r}: start it with "
                "that --wal-dir. Nothing was changed"
            )

    def _refuse_repeated_damage(self, record: MemberRecord, reason: str) -> None:
        since = self.clock.wall() - REPAIRS_DAYS * 86_400
        if sum(repair.wall_seconds > since for repair in record.repairs) >= REPAIRS_MAX:
            raise FatalError(
                f"{reason}. This member was already repaired {REPAIRS_MAX} times in {REPAIRS_DAYS} "
                "days: replace its disk. Then remove the member from its cluster, and add it again "
                "with an empty data directory"
            )

    # -- the other members

    async def _wait_for_majority(
        self, record: MemberRecord, term: int, damage: FatalError, reason: str
    ) -> tuple[Member, ...]:
        """Return the member list as soon as the others have committed an entry after `term`."""
        identity = Identity(record.member_id, record.cluster_id)
        # The list is empty if it was lost during an earlier repair, when the database had none.
        peers = record.peers or [
            Peer(record.member_id if name == self.config.name else 0, urls, False)
            for name, urls in self.config.initial_cluster.items()
        ]
        others = [peer for peer in peers if peer.id != record.member_id]
        voters = sum(not peer.is_learner for peer in peers)
        attempts = count()
        while True:
            for url in [url for peer in others for url in peer.peer_urls]:
                members = await self._confirmed_members(url, record)
                if await end_term(self.client, identity, members, term):
                    return members
            if sum(not peer.is_learner for peer in others) <= voters // 2:
                raise FatalError(
                    f"{str(damage).rstrip('.')}. This member can't be repaired from others, "
                    f"because its cluster has no majority without it. {WITHOUT_MAJORITY}"
                )
            if next(attempts) % ATTEMPTS_PER_MESSAGE == 0:
                self.log.error(
                    "this member is damaged, and waits for a healthy majority to repair it",
                    damage=reason,
                    advice=f"Start the other members if you can. {WITHOUT_MAJORITY}",
                )
            await asyncio.sleep(RETRY_SECONDS)

    async def _confirmed_members(self, url: str, record: MemberRecord) -> tuple[Member, ...]:
        """Return the current members if the peer at `url` belongs to this cluster and has a quorum.
        Raises `FatalError` if this member was removed."""
        found = None
        with suppress(PeerUnreachable):
            if await has_quorum(self.client, url):
                found = members_of(await self.client.request(url, "GET", "/members"))
        if found is None or found[0] != record.cluster_id:
            return ()
        if record.member_id not in [member.id for member in found[1]]:
            raise FatalError(
                f"member {record.member_id:x} is damaged and was removed from its cluster: to add "
                f"it again, delete {self.layout.member!r} first"
            )
        return found[1]

    # -- the files

    def _begin(self, record: MemberRecord, end: WalEnd, part: str) -> WalEnd:
        """Delete the files that the previous repair has kept, and record this repair durably."""
        for path in data_files(self.fs, self.layout):
            if path.endswith(DAMAGED_SUFFIX):
                self.fs.unlink(path)
        self._sync_directories()
        repairs = (*record.repairs, Repair(self.clock.wall(), part))[-REPAIRS_MAX:]
        record = record._replace(lost_term=end.term, repairs=repairs)
        write_record(self.fs, self.layout.member, record)
        marker = WalEnd(DISCARDING, 0, end.term, lost_term=end.term)
        write_end(self.fs, self.layout.member, marker)
        return marker

    def _replace_files(self, record: MemberRecord, marker: WalEnd) -> None:
        """Set the log and the database aside, and create an empty log. Can be repeated."""
        fs = self.fs
        for path in data_files(self.fs, self.layout):
            if fs.exists(path + DAMAGED_SUFFIX):
                fs.unlink(path)  # an interrupted attempt has created it
            elif not path.endswith(DAMAGED_SUFFIX):
                fs.rename(path, path + DAMAGED_SUFFIX)
        self._sync_directories()
        metadata = encode_metadata(WalMetadata(record.member_id, record.cluster_id))
        Wal.create(
            fs, self.layout.wal, metadata, segment_bytes=self.segment_bytes, allows_other_files=True
        ).close()
        write_end(fs, self.layout.member, marker._replace(sequence=0))
        self.log.warn(
            "kept the damaged member's files until the next repair",
            paths=[
                f"{directory}/*{DAMAGED_SUFFIX}" for directory in _directories(self.fs, self.layout)
            ],
        )

    def _sync_directories(self) -> None:
        for directory in _directories(self.fs, self.layout):
            self.fs.sync_dir(directory)


def data_files(fs: FileSystem, layout: DataDir) -> list[str]:
    """Return the paths of a member's log and database, and of those that were set aside."""
    return [
        os.path.join(directory, name)
        for directory in _directories(fs, layout)
        for name in fs.listdir(directory)
        if DATA_FILE.fullmatch(name)
    ]


def _directories(fs: FileSystem, layout: DataDir) -> list[str]:
    return [path for path in (layout.snap, layout.wal) if fs.is_dir(path)]
