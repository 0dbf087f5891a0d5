"""Installs a snapshot from the leader (spec/cluster.md §5).

If a member needs log entries that the leader no longer has, the leader sends its whole database.
The member replaces its own database with that copy, and reloads its state machines from it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvserver.member.disk.storage import MemberStorage
from kvserver.member.maintenance.compaction_runner import CompactionRunner
from kvserver.member.runtime import Runtime
from kvserver.member.sliced_reads import SlicedReads
from kvserver.member.state_machines import StateMachines
from kvserver.platform.scheduler import Job
from kvserver.raft.types import Snapshot
from kvserver.storage.mvcc.index import Index

KEYS_FREED_PER_STEP = 2000
"""After a snapshot has replaced the key index, the old index is freed this many keys at a time
(about 1 ms)."""


class SnapshotInstaller:
    """Installs snapshots received from the leader. Used only on the event loop."""

    def __init__(
        self,
        runtime: Runtime,
        state: StateMachines,
        storage: MemberStorage,
        sliced_reads: SlicedReads,
        compactions: CompactionRunner,
    ) -> None:
        self._queue = runtime.scheduler.maintenance
        self._log = runtime.log
        self._state = state
        self._storage = storage
        self._sliced_reads = sliced_reads
        self._compactions = compactions

    def install(self, snapshot: Snapshot, done: Callable[[], None]) -> None:
        """Replace the database and the state machines with the snapshot's, then call `done`."""
        self._storage.install(snapshot, lambda: self._restore(snapshot, done))

    def _restore(self, snapshot: Snapshot, done: Callable[[], None]) -> None:
        key_index = self._storage.received_index.take(snapshot.index)
        if key_index is None:
            self._log.warn("pausing requests to rebuild the key index of a received database")
        store = self._state.store
        Job(self._queue, partial(_discard_some, store.index, store.leases)).wake()
        self._sliced_reads.store_generation += 1  # aborts the unfinished reads of the old store
        self._compactions.drop()
        interrupted_compaction = self._state.restore(self._storage.backend, key_index)
        if interrupted_compaction is not None:
            self._compactions.add(interrupted_compaction)
        done()


def _discard_some(index: Index, leases: dict[bytes, int]) -> bool:
    """Free some keys of the store that a snapshot has replaced. Return whether any are left."""
    for _ in range(min(KEYS_FREED_PER_STEP, len(leases))):
        leases.popitem()
    is_index_empty = index.discard_some(KEYS_FREED_PER_STEP)
    return not is_index_empty or bool(leases)
