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
        self._is_replaying = False
        self._is_reclaiming = False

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
        self._is_replaying = self._applier.is_quota_suspended = True

    def resume(self) -> None:
        """Enforce the quota again, as soon as the file is no larger than its data needs."""
        self._is_replaying = False
        if self._is_reclaiming:
            return
        if self._is_bloated():
            self._is_reclaiming = True
            self._compactions.when_finished(self._defragment)
        else:
            self._applier.is_quota_suspended = False

    def _is_bloated(self) -> bool:
        backend, quota = self._storage.backend, self._applier.quota_bytes
        size = backend.size_bytes + backend.pending_bytes
        return 0 < RECLAIM_SIZE_SHARE * quota < size and (
            size - backend.size_in_use_bytes > RECLAIM_FREE_SHARE * quota
            or bool(self._applier.store.compactions.jobs)
        )

    def _defragment(self) -> None:
        if self._is_bloated():
            self._storage.defragment(self._reclaimed)
        else:
            self._reclaimed("")

    def _reclaimed(self, failure: str) -> None:
        self._is_reclaiming = False
        self._applier.is_quota_suspended = self._is_replaying
