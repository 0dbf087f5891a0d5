"""Applies log entries to a database with the server's state machines, but without a running member.
A forced start and `kvutl salvage` use this."""

from __future__ import annotations

from contextlib import suppress

from kvserver.app.bootstrap import Recovered
from kvserver.app.recovery.force_new_cluster import requested_bump
from kvserver.app.recovery.history_snapshot import save_history
from kvserver.apply.alarms import Alarms
from kvserver.apply.applier import Applier
from kvserver.apply.auth import AuthApplier
from kvserver.apply.command import decode_command
from kvserver.auth.checker import Checker
from kvserver.auth.passwords import COST_DEFAULT, hash_password
from kvserver.auth.store import AuthStore
from kvserver.auth.tokens import NoTokens
from kvserver.config import Config
from kvserver.errors import RequestError
from kvserver.lease.lessor import Lessor, ttl_seconds_min
from kvserver.limits import ELECTION_SECONDS, HEARTBEAT_SECONDS
from kvserver.member.applying.conf_changes import change_membership
from kvserver.member.state_machines import StateMachines
from kvserver.membership import Membership
from kvserver.membership.codec import encode_conf_state
from kvserver.membership.legacy_image import encode_legacy_image
from kvserver.observability.logs import Logger
from kvserver.raft.codec import decode_conf_change
from kvserver.raft.storage import MemoryStorage
from kvserver.raft.types import ConfChange, ConfState, Entry, EntryType
from kvserver.storage.backend.api import Backend
from kvserver.storage.bbolt.importer import Importer
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.mvcc.store import Store

LEARNERS_MAX = 1000
DEFAULT_TTL_SECONDS_MIN = ttl_seconds_min(
    round(ELECTION_SECONDS / HEARTBEAT_SECONDS), HEARTBEAT_SECONDS
)


def raise_revision_if_requested(recovered: Recovered, config: Config, log: Logger) -> None:
    """Complete a forced start whose last entry asks for a higher revision (force_new_cluster.py).

    This applies the log, saves the history in a file, and then replaces the log with a raft
    snapshot. Members that are added later therefore receive the database. From the log, they would
    compute the old revisions, because no running member acts on that request. After a crash, the
    next start continues here."""
    stored = recovered.raft_storage
    if not (stored.entries and requested_bump(stored.entries[-1])):
        return
    index = stored.last_index
    # The entry is committed, even if a crash has lost the commit index that was written after it.
    hard_state = stored.hard_state._replace(commit=index)
    recovered.wal.save(hard_state, [])
    replay = Replay(
        recovered.backend, ttl_seconds_min(config.election_ticks, config.heartbeat_seconds)
    )
    unapplied = [entry for entry in stored.entries if entry.index > recovered.applied_index]
    if unapplied:
        replay.apply(unapplied[:-1])
        directory = DataDir.at(config.data_dir).member
        revision = replay.state.store.revision
        save_history(RealFileSystem(), recovered.backend, directory, revision, log)
        replay.apply(unapplied[-1:])
    image = encode_legacy_image(replay.state.membership)
    snapshot = stored.create_snapshot(index, replay.conf_state, image)
    recovered.snapshotter.save(snapshot)
    recovered.wal.save_snapshot(index, snapshot.term, snapshot.conf_state)
    recovered.raft_storage = MemoryStorage(snapshot=snapshot, hard_state=hard_state)
    recovered.applied_index = index
    recovered.snapshot_index = index
    log.warn(
        "raised the revision and compacted the history, so that clients read their keys again",
        revision=replay.state.store.revision,
    )


class Replay:
    """Applies entries to a backend. Each flush records the applied index, so an interrupted replay
    can be continued."""

    def __init__(self, backend: Backend, ttl_min: int = DEFAULT_TTL_SECONDS_MIN) -> None:
        membership = Membership(backend, LEARNERS_MAX)
        lessor = Lessor(ttl_min=ttl_min)
        auth = AuthStore(
            backend,
            NoTokens(),
            lambda password: hash_password(password, COST_DEFAULT),
            membership.rules_version,
        )
        state = StateMachines(Store(backend, lessor), lessor, Alarms(backend), membership, auth)
        state.restore(backend)
        self.state = state
        self._backend = backend
        self._importer = Importer(backend)
        self._applier = Applier(
            store=state.store,
            lessor=lessor,
            alarms=state.alarms,
            membership=membership,
            auth=AuthApplier(auth, Checker(auth, state.lease_keys)),
            quota_bytes=-1,
            on_compaction=lambda job: None,  # `_finish_work` runs the store's compaction jobs
        )

    @property
    def conf_state(self) -> ConfState:
        members = self.state.membership.members()
        return ConfState(
            voters=tuple(member.id for member in members if not member.is_learner),
            learners=tuple(member.id for member in members if member.is_learner),
        )

    def apply(self, entries: list[Entry]) -> None:
        """Apply the entries and flush the backend."""
        conf_state = encode_conf_state(self.conf_state)
        for entry in entries:
            with suppress(RequestError):  # the member got the same error and continued
                self._apply(entry)
            self._finish_work()
            if entry.type != EntryType.NORMAL:
                conf_state = encode_conf_state(self.conf_state)
            if bump := requested_bump(entry):
                self._raise_revision(bump.revision_after(self.state.store.revision))
            self._backend.set_applied_position(entry.index, entry.term, conf_state)
            if self._importer.is_flush_due:
                self._importer.flush()
        self._importer.flush()

    def _apply(self, entry: Entry) -> None:
        if entry.type != EntryType.NORMAL:
            change = decode_conf_change(entry)
            if isinstance(change, ConfChange):
                change_membership(change, entry.index, self.state.membership)
        elif entry.data:
            kind, request, identity = decode_command(entry.data, entry.index)
            self._applier.apply(kind, request, 0.0, identity, entry.index, is_awaited=False)

    def _raise_revision(self, revision: int) -> None:
        """Raise the revision as a restore does. The next member to start removes the history."""
        self._importer.raise_revision(revision)
        self.state.store.revision = revision
        self.state.store.compact_revision = revision

    def _finish_work(self) -> None:
        """Complete the deletions and compactions that a member would run in the background."""
        store = self.state.store
        store.take_events()
        store.take_long_deletes()
        while store.index.deletions:
            store.index.step_deletions()
        while store.compactions.jobs:
            store.compactions.jobs[0].step()
