"""Replaces this member's database and state machines by those of the leader (spec/cluster.md
§5)."""

from __future__ import annotations

from collections.abc import Callable

from kvserver.member.disk.storage import MemberStorage
from kvserver.member.maintenance.compaction_runner import CompactionRunner
from kvserver.member.runtime import Runtime
from kvserver.member.sliced_reads import Background
from kvserver.member.state_machines import StateMachines
from kvserver.raft import Snapshot
from kvserver.storage.mvcc.index import Index

DISCARDED_KEYS = 2000
"""Keys of the old index that are freed in one slice of about a millisecond."""


class SnapshotInstaller:
    """Owner: the event loop."""

    def __init__(
        self,
        runtime: Runtime,
        state: StateMachines,
        storage: MemberStorage,
        background: Background,
        compactions: CompactionRunner,
    ) -> None:
        self._loop = runtime.loop
        self._log = runtime.log
        self._state = state
        self._storage = storage
        self._background = background
        self._compactions = compactions

    def install(self, snapshot: Snapshot, done: Callable[[], None]) -> None:
        """Replace everything by the snapshot and the database received with it, then call
        `done`."""
        self._storage.install(snapshot, lambda: self._restore(snapshot, done))

    def _restore(self, snapshot: Snapshot, done: Callable[[], None]) -> None:
        index = self._storage.received_index.take(snapshot.index)
        if index is None:
            self._log.warn("rebuilding the key index of a received database in one piece")
        store = self._state.store
        old, old_leases = store.index, store.leases
        self._background.history_replaced()
        self._compactions.drop()
        interrupted = self._state.restore(self._storage.backend, index)
        if interrupted is not None:
            self._compactions.add(interrupted)
        done()
        self._loop.call_soon(self._discard, old, old_leases)

    def _discard(self, old: Index, old_leases: dict[bytes, int]) -> None:
        """Free the old keys, slice by slice."""
        for _ in range(min(DISCARDED_KEYS, len(old_leases))):
            old_leases.popitem()
        if not old.discard_some(DISCARDED_KEYS) or old_leases:
            self._storage.let_append_run()
            self._loop.call_soon(self._discard, old, old_leases)
