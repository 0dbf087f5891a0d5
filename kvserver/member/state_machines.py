"""The state machines of one member: everything that committed entries change."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvserver.apply.alarms import Alarms
from kvserver.auth.store import AuthStore
from kvserver.lease.lessor import Lessor
from kvserver.membership import Membership
from kvserver.storage.backend.api import Backend
from kvserver.storage.mvcc.compaction import CompactionJob
from kvserver.storage.mvcc.index_builder import IndexBuilder
from kvserver.storage.mvcc.store import Store


class StateMachines(NamedTuple):
    """The state machines of a member, which share one backend. Used only on the event loop."""

    store: Store
    lessor: Lessor
    alarms: Alarms
    membership: Membership
    auth: AuthStore

    def restore(self, backend: Backend, index: IndexBuilder | None = None) -> CompactionJob | None:
        """Load all state from the backend, and return the interrupted compaction, if any. `index`
        is the key index, if it has already been built."""
        self.lessor.restore(backend.items("lease"))
        interrupted = self.store.restore(index)
        self.alarms.restore()
        self.membership.restore()
        self.auth.restore()
        return interrupted

    def lease_keys(self, lease_id: int) -> Sequence[bytes]:
        """Return the sorted keys of a lease, or no keys if the lease is unknown. The result can be
        the lease's own list, so it is only valid until the next raft entry is applied."""
        keys = self.lessor.keys(lease_id)
        index = self.store.index
        # A deletion of very many keys is finished in the background. Until then, the lease may
        # still list deleted keys.
        deletions = [deletion for deletion in index.deletions if lease_id not in deletion.leases]
        # Remove those keys from the lease. `deletion.leases` records that this was done, so that
        # later requests needn't repeat it.
        if keys and deletions:
            for deletion in deletions:
                deletion.leases.add(lease_id)
            if index.pending_count(keys[0], keys[-1] + b"\0"):
                self.lessor.keep_keys(lease_id, self.store.still_attached(list(keys)))
                return self.lessor.keys(lease_id)
        return keys
