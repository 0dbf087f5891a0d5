"""Checks before a repair that the other members have all committed data of the damaged member.

A repair replaces the member's data with the leader's, so data that only this member has would be
lost. The known history is the committed data that can still be read from the damaged files.

An equal cluster ID proves nothing: members that lost their directories, or were restored from a
backup, create a cluster with the same IDs. So the member compares its known history with a peer
that has just made a linearizable read. The peer must

- list this member with client URLs, which only the member itself publishes;
- have at least this member's revision;
- have at least this member's commit index, and know the same data directories (Keydeck only);
- have this member's last intact key-value record, unless that record is compacted (Keydeck only);
- have the same HashKV at the last revision before the damage, unless that revision is compacted."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass

from google_crc32c import extend as extend_crc

from kvserver.errors import DamagedLog, FatalError
from kvserver.member.applying.apply_loop import ApplyLoop
from kvserver.membership import Member
from kvserver.rafthttp.admission.facts import InvalidFacts, facts_of
from kvserver.rafthttp.admission.rule import Own, find_conflict, has_run
from kvserver.rafthttp.http_client import HttpClient, PeerUnreachable
from kvserver.rpc.peers.peer_hashes import (
    APPLIED_HEADER,
    LOG_HEADER,
    RECORD_HEADER,
    SIZE_HEADER,
    decode_hash,
    request_hash,
)
from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.intact_rows import ANYWHERE
from kvserver.storage.backend.tables import CONSISTENT_INDEX, KEY, META
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import FileSystem
from kvserver.storage.member_record import MemberRecord
from kvserver.storage.mvcc.hash_scan import SEED
from kvserver.storage.mvcc.revision import is_tombstone, main_of
from kvserver.storage.wal.reader import LogReader
from kvserver.wire.key_value import key_of

HASH_TIMEOUT_SECONDS = 600.0
UNREACHABLE_INDEX = 2**64
"""The value of `MemberRecord.lost_index` after `check_repaired` has failed. No cluster reaches this
index, so the check keeps failing, however long the other members' log grows."""
ReadTable = Callable[[str, str], Iterator[Pair | None]]
"""A function that yields the intact rows of a table, and None where it finds damage. See
`storage.backend.intact_rows.scan_table`."""


class HistoryMismatch(Exception):
    """The other members lack a part of this member's history. The message names that part."""


def check_repaired(
    apply_loop: ApplyLoop, record: MemberRecord, save: Callable[[MemberRecord], None]
) -> None:
    """Check that a repaired member has got its data back.

    Raises `FatalError` if the member has fewer entries than before the repair. That happens if the
    other members were replaced during the repair. The failure is recorded with `save`, so that
    later starts fail too.

    The caller must first make a linearizable read, so that this member has caught up."""
    if apply_loop.applied_index < record.lost_index:
        save(record._replace(lost_index=UNREACHABLE_INDEX))
        raise FatalError(
            "the other members have lost this member's history during its repair. Its data is in "
            "the files named *.damaged: keep them. If the others have started with empty or old "
            "data directories, stop them, and restore their directories or a backup. In any case, "
            "replace this member"
        )


@dataclass(frozen=True, slots=True)
class KnownHistory:
    """The committed data that can still be read from a damaged member's files. `read` and `hash`
    scan the whole database, so they run in a thread while the event loop answers health checks."""

    records: Callable[[], Iterable[Pair | None]]
    commit_index: int
    revision: int
    intact_revision: int
    """The revision up to which no record is damaged or missing."""
    last_record: Pair
    """The newest intact record, which may follow the damage, or two empty strings."""

    @classmethod
    def read(cls, fs: FileSystem, layout: DataDir, read_table: ReadTable) -> KnownHistory:
        """Scan the member's files. Raises `OSError` if a file may be intact, but can't be read."""
        # Only the commit index is needed. Starting beyond all entries reads just the last segment.
        log = LogReader((2**64, None))
        with suppress(DamagedLog, FileNotFoundError):
            log.read_files(fs, layout.wal, None)
        meta = dict(filter(None, read_table(layout.database, META)))
        applied = int.from_bytes(meta.get(CONSISTENT_INDEX, b""))
        revision = 0
        intact_revision: int | None = None
        last = (b"", b"")
        for record in read_table(layout.database, KEY):
            if record == ANYWHERE:
                intact_revision = 0  # the position of the damage is unknown
            elif record is not None:
                last = max(last, record)
                last_key, _ = last
                revision = main_of(last_key)
            elif intact_revision is None:
                intact_revision = revision - 1  # the damage may be in the same transaction
        return cls(
            lambda: read_table(layout.database, KEY),
            max(applied, log.contents.hard_state.commit),
            revision,
            revision if intact_revision is None else intact_revision,
            last,
        )

    async def compare(
        self, client: HttpClient, url: str, own: Own, listed: Member
    ) -> tuple[int, int]:
        """Check that the peer at `url` has all of this member's known history. `listed` is this
        member's entry in the peer's member list.

        Returns the sizes in bytes of the peer's database and of the log that it would send. Both
        are 0 if the peer is etcd. Raises `HistoryMismatch` if the peer lacks data, and
        `PeerUnreachable` if it gives no usable response."""
        if not has_run(listed):
            raise HistoryMismatch("this member has never run in the other members' cluster")
        cluster_id = own.facts.cluster_id
        last_key, last_value = self.last_record
        last_crc = extend_crc(0, last_value)
        # Ask for the revision -1, so that the peer reports its state without computing a hash.
        response = await request_hash(client, url, cluster_id, -1, revision_key=last_key)
        try:
            peer = decode_hash(response)
            applied = int(response.headers.get(APPLIED_HEADER, self.commit_index))
            size_bytes = int(response.headers.get(SIZE_HEADER, 0))
            log_bytes = int(response.headers.get(LOG_HEADER, 0))
            if find_conflict(own, facts_of(response.headers)):
                raise HistoryMismatch(
                    "the other members' cluster was founded again, with the same IDs but new data"
                )
            if peer.current_revision < self.revision:
                raise HistoryMismatch(
                    f"the other members' revision is {peer.current_revision}, expected at least "
                    f"{self.revision}"
                )
            if applied < self.commit_index:
                raise HistoryMismatch(
                    f"the other members' raft index is {applied}, expected at least "
                    f"{self.commit_index}"
                )
            has_same_record = int(response.headers.get(RECORD_HEADER, last_crc)) == last_crc
            if peer.compact_revision < self.revision and not has_same_record:
                raise HistoryMismatch(f"the other members' keys differ at revision {self.revision}")
            revision = self.intact_revision
            if max(peer.compact_revision, 1) < revision:
                peer = decode_hash(
                    await request_hash(client, url, cluster_id, revision, HASH_TIMEOUT_SECONDS)
                )
                own_hash = await asyncio.to_thread(self.hash, peer.compact_revision)
                if own_hash not in (None, peer.hash):
                    raise HistoryMismatch(f"the other members' keys differ at revision {revision}")
        except (
            ValueError,
            InvalidFacts,
        ) as error:  # e.g. after a compaction between the two requests
            raise PeerUnreachable(f"{url}: {error}") from None
        return size_bytes, log_bytes

    def hash(self, compact_revision: int) -> int | None:
        """Compute the HashKV at `intact_revision` that a peer must report if it has compacted at
        `compact_revision`. Return None if the hash can't be predicted, because etcd's releases may
        compute it differently."""
        newest_by_key: dict[bytes, bytes] = {}
        for revision_key, record in self._intact_records():
            if not record:  # left by a restore with --bump-revision
                return None
            newest_by_key[key_of(record)] = revision_key
        live_revision_keys = {key for key in newest_by_key.values() if not is_tombstone(key)}
        if compact_revision >= self.intact_revision or (
            compact_revision > 0 and not live_revision_keys
        ):
            return None
        value: int = SEED
        for revision_key, record in self._intact_records():
            if revision_key in live_revision_keys or main_of(revision_key) > compact_revision:
                value = extend_crc(value, revision_key + record)
        return value

    def _intact_records(self) -> Iterator[Pair]:
        for record in self.records():
            if record is None:
                return
            revision_key, _ = record
            if main_of(revision_key) > self.intact_revision:
                return
            yield record
