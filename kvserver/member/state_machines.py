"""The state machines of one member: everything that committed entries change."""

from __future__ import annotations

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
