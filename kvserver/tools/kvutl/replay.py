"""Recovers writes from a write-ahead log that may be damaged, for `kvutl salvage`.

1. `read_intact_log` reads the entries up to the first damaged record.
2. `Replay` applies them to a database. It uses the server's state machines, but starts no member.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from kvserver.app.bootstrap import check_and_adopt_wal_ids
from kvserver.apply.alarms import Alarms
from kvserver.apply.applier import Applier
from kvserver.apply.auth import AuthApplier
from kvserver.apply.command import decode_command
from kvserver.auth.checker import Checker
from kvserver.auth.passwords import COST_DEFAULT, hash_password
from kvserver.auth.store import AuthStore
from kvserver.auth.tokens import NoTokens
from kvserver.errors import RequestError
from kvserver.lease.lessor import Lessor, ttl_seconds_min
from kvserver.limits import ELECTION_SECONDS, HEARTBEAT_SECONDS
from kvserver.member.applying.conf_changes import change_membership
from kvserver.member.state_machines import StateMachines
from kvserver.membership import Membership
from kvserver.raft.codec import decode_conf_change
from kvserver.raft.types import ConfChange, Entry, EntryType
from kvserver.storage.backend.api import Backend
from kvserver.storage.bbolt.importer import Importer
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import FileSystem
from kvserver.storage.member_record import read_record
from kvserver.storage.mvcc.store import Store
from kvserver.storage.wal.end_file import read_end
from kvserver.storage.wal.errors import WalDamaged
from kvserver.storage.wal.payload import decode_metadata
from kvserver.storage.wal.reader import LogReader

LEARNERS_MAX = 1000


class IntactLog(NamedTuple):
    """The readable part of a write-ahead log: the entries from a given index up to the end of the
    log, or up to the first damaged record."""

    entries: list[Entry]
    commit: int
    """The index of the last entry that is known to be committed."""
    problem: str
    """Why further entries may be missing; empty if the log is intact."""
    has_all_writes: bool
    """Whether `entries` go back to the empty cluster, so that they can rebuild the database."""
    member_id: int = 0
    """The ID of the member that wrote the log, or 0 if it is unknown."""


def read_intact_log(fs: FileSystem, layout: DataDir, after: int, term: int = 0) -> IntactLog:
    """Read the log's intact entries that follow the index `after`. `term` is the term of the entry
    at that index. No file is changed or locked.

    Damage is reported in the result's `problem`. Raises `OSError` if a file can't be read for
    another reason, and `FatalError` if the log belongs to another member."""
    reader = LogReader((after, None))
    end = read_end(fs, layout.member)
    problem = ""
    try:
        read = reader.read_files(fs, layout.wal, end)
        committed = [entry for entry in read.entries if entry.index <= read.hard_state.commit]
        entry_terms = [entry.term for entry in committed]
        snapshot_terms = [snapshot.term for snapshot in read.snapshots]
        last_term = max([term, *entry_terms, *snapshot_terms])
        # `lost_term` is the term in which a repair emptied the log, or 0. Until the member has a
        # committed entry or a snapshot of a later term, it may still lack the discarded entries.
        if end is not None and end.lost_term and last_term <= end.lost_term:
            problem = "the member hasn't finished its repair"
    except (WalDamaged, FileNotFoundError) as error:
        problem = str(error)
    contents = reader.contents
    if contents.entries and contents.entries[0].term < term:
        contents.entries.clear()  # a later leader's snapshot has replaced them
    record = read_record(fs, layout.member) if contents.metadata else None
    if record:
        check_and_adopt_wal_ids(record, contents.metadata)
    snapshot_indexes = [snapshot.index for snapshot in contents.snapshots]
    known_commit = max([contents.hard_state.commit, *snapshot_indexes])
    if not problem and known_commit > after + len(contents.entries):
        problem = f"the log lacks the entries up to {known_commit}"
    # The log of a cluster that was restored from a backup lacks the writes in that backup. Such a
    # log has a snapshot record right after the first entries, which add the members.
    normal_indexes = (entry.index for entry in contents.entries if entry.type == EntryType.NORMAL)
    first_normal = next(normal_indexes, None)
    is_restored = first_normal is None or any(
        0 < index < first_normal for index in snapshot_indexes
    )
    has_all_writes = not after and not is_restored
    owner = decode_metadata(contents.metadata).node_id if contents.metadata else 0
    return IntactLog(contents.entries, contents.hard_state.commit, problem, has_all_writes, owner)


class Replay:
    """Applies entries to a backend, as a member with default flags would."""

    def __init__(self, backend: Backend) -> None:
        membership = Membership(backend, LEARNERS_MAX)
        ticks = round(ELECTION_SECONDS / HEARTBEAT_SECONDS)
        lessor = Lessor(ttl_min=ttl_seconds_min(ticks, HEARTBEAT_SECONDS))
        auth = AuthStore(
            backend,
            NoTokens(),
            lambda password: hash_password(password, COST_DEFAULT),
            membership.rules_version,
        )
        state = StateMachines(Store(backend, lessor), lessor, Alarms(backend), membership, auth)
        state.restore(backend)
        self.state = state
        self._flusher = Importer(backend)
        self._applier = Applier(
            store=state.store,
            lessor=lessor,
            alarms=state.alarms,
            membership=membership,
            auth=AuthApplier(auth, Checker(auth, state.lease_keys)),
            quota_bytes=-1,
            on_compaction=lambda job: None,  # `_finish_work` runs the store's compaction jobs
        )

    def apply(self, entries: list[Entry]) -> None:
        """Apply the entries and flush the backend."""
        for entry in entries:
            with suppress(RequestError):  # the member got the same error and continued
                self._apply(entry)
            self._finish_work()
        self._flusher.flush()

    def _apply(self, entry: Entry) -> None:
        if entry.type != EntryType.NORMAL:
            change = decode_conf_change(entry)
            if isinstance(change, ConfChange):
                change_membership(change, entry.index, self.state.membership)
        elif entry.data:
            kind, request, identity = decode_command(entry.data, entry.index)
            self._applier.apply(kind, request, 0.0, identity, entry.index, is_awaited=False)

    def _finish_work(self) -> None:
        """Complete the deletions and compactions that a member would run in the background."""
        store = self.state.store
        store.take_events()
        store.take_long_deletes()
        while store.index.deletions:
            store.index.step_deletions()
        while store.compactions.jobs:
            store.compactions.jobs[0].step()
        if self._flusher.is_flush_due:
            self._flusher.flush()
