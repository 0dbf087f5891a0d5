"""Activates the NOSPACE alarm when a write doesn't fit the backend's quota (spec/kv.md L5).

A member that replays history writes faster than it compacts, and misses the defragmentations of the
others, so its file can outgrow the quota of a healthy cluster. It therefore ignores the quota until
it has caught up and, if necessary, reclaimed that space. The other members enforce it meanwhile."""

from __future__ import annotations

from contextlib import suppress

from kvserver import errors
from kvserver.apply.applier import Applier
from kvserver.apply.command import Kind
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.maintenance.compaction_runner import CompactionRunner
from kvserver.member.proposals import CallbackWaiter, ProposalQueue
from kvserver.observability.logs import Logger
from kvserver.proto import rpc_pb2

RECLAIM_SIZE_SHARE = 0.8
RECLAIM_FREE_SHARE = 0.1
"""After a replay, a file is defragmented if its size and its free space exceed these shares of the
quota."""
RECLAIM_FREE_BYTES_MIN = 128 * 1024
"""More than the free pages of a file that was just defragmented."""


class QuotaAlarm:
    """Checks writes against the quota and proposes the NOSPACE alarm. Used only on the event
    loop."""

    def __init__(
        self,
        member_id: int,
        applier: Applier,
        proposals: ProposalQueue,
        storage: MemberStorage,
        compactions: CompactionRunner,
        log: Logger,
    ) -> None:
        self._request = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=member_id, alarm=rpc_pb2.NOSPACE
        )
        self._applier = applier
        self._proposals = proposals
        self._log = log
        self._storage = storage
        self._compactions = compactions
        self._is_proposed = False
        self.is_replaying = False
        self._is_reclaiming = False
        self._is_exceeded = False

    def check(self, cost_bytes: int) -> None:
        """Raise `NoSpace` and activate the NOSPACE alarm if `cost_bytes` more would exceed the
        quota."""
        if not self._applier.has_room_for(cost_bytes):
            self.activate()
            raise errors.NoSpace

    def activate(self) -> None:
        """Propose the NOSPACE alarm, unless such a proposal is pending."""
        if not self._is_proposed:
            self._log.warn("database space exceeded", quota_bytes=self._applier.quota_bytes)
            with suppress(errors.RequestError):  # the next write that doesn't fit tries again
                self._proposals.propose(
                    Kind.ALARM, self._request, CallbackWaiter(self._proposal_done)
                )
                self._is_proposed = True

    def _proposal_done(self, error: errors.RequestError | None) -> None:
        self._is_proposed = False

    # -- history

    def suspend(self) -> None:
        """Ignore the quota, because the member applies history."""
        self.is_replaying = self._applier.is_quota_suspended = True

    def resume(self) -> None:
        """Enforce the quota again, as soon as the file is no larger than its data needs. Also
        called at the start, because the member may have been stopped before it got that far."""
        self.is_replaying = False
        if not self._is_reclaiming:
            self._reclaim()

    def exceeded(self, *, is_leader: bool) -> None:
        """Handle an applied write that didn't fit. A follower may have been paused, and then gets
        many entries at once that aren't history. So it first tries to make room."""
        if is_leader or not self._may_be_bloated():
            self.activate()
        elif not self._is_reclaiming:
            self._is_exceeded = True
            self._reclaim()

    def _may_be_bloated(self) -> bool:
        backend, applier = self._storage.backend, self._applier
        size = backend.size_bytes + backend.pending_bytes
        is_compacted = applier.store.compact_revision > 0
        return is_compacted and 0 < RECLAIM_SIZE_SHARE * applier.quota_bytes < size

    def _reclaim(self, failure: str = "") -> None:
        """Finish the compactions and defragment, again and again while that can help."""
        if failure or not self._may_be_bloated():
            self._reclaimed()
            return
        self._is_reclaiming = self._applier.is_quota_suspended = True
        # The first wait can end with a flush that began before the last deletions.
        self._compactions.when_finished(lambda: self._storage.when_durable(self._defragment))

    def _defragment(self) -> None:
        backend = self._storage.backend
        free = backend.size_bytes - backend.size_in_use_bytes
        if free > max(RECLAIM_FREE_SHARE * self._applier.quota_bytes, RECLAIM_FREE_BYTES_MIN):
            self._storage.defragment(self._reclaim)
        else:
            self._reclaimed()

    def _reclaimed(self) -> None:
        is_exceeded, self._is_exceeded, self._is_reclaiming = self._is_exceeded, False, False
        self._applier.is_quota_suspended = self.is_replaying
        if is_exceeded and not self._applier.has_room_for(1):
            self.activate()
