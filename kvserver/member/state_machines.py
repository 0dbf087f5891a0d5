"""The state machines of one member: everything that committed entries change."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvserver.apply.alarms import Alarms
from kvserver.auth import AuthStore
from kvserver.lease import Lessor
from kvserver.membership import Membership
from kvserver.storage.backend.api import Backend
from kvserver.storage.mvcc.compaction import CompactionJob
from kvserver.storage.mvcc.index_builder import IndexBuilder
from kvserver.storage.mvcc.store import Store


class StateMachines(NamedTuple):
    """All of them use one backend. Owner: the event loop."""

    store: Store
    lessor: Lessor
    alarms: Alarms
    membership: Membership
    auth: AuthStore

    def restore(self, backend: Backend, index: IndexBuilder | None = None) -> CompactionJob | None:
        """Read everything from the backend; `index` is that of its keys, if it has been built
        already. Returns the compaction that was interrupted, if any."""
        self.lessor.restore(backend.items("lease"))
        interrupted = self.store.restore(index)
        self.alarms.restore()
        self.membership.restore()
        self.auth.restore()
        return interrupted

    def lease_keys(self, lease_id: int) -> Sequence[bytes]:
        """The keys of a lease, in ascending order; none of an unknown one. Valid until the next
        entry is applied: permission checks of every put can't afford a copy."""
        keys = self.lessor.keys(lease_id)
        if keys and self.store.index.pending_count(keys[0], keys[-1] + b"\0"):
            return self.store.still_attached(list(keys))
        return keys
