"""Activates the NOSPACE alarm when a write doesn't fit the backend's quota (spec/kv.md L5), and
clears it when there is room again.

A member that replays history writes faster than it compacts, and misses the defragmentations of the
others, so its file can outgrow the quota of a healthy cluster. It therefore ignores the quota until
it has caught up and, if necessary, reclaimed that space. The other members enforce it meanwhile."""

from __future__ import annotations

from contextlib import suppress

from kvserver import errors
from kvserver.apply.applier import Applier
from kvserver.apply.command import Kind
from kvserver.member.disk.defragmenter import Defragmenter, database_sizes
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.maintenance.compaction_runner import CompactionRunner
from kvserver.member.maintenance.space_policy import NEAR_QUOTA_SHARE, Remedy, Sizes, choose_remedy
from kvserver.member.proposals import CallbackWaiter, ProposalQueue
from kvserver.member.runtime import Runtime
from kvserver.proto import rpc_pb2


class QuotaAlarm:
    """Checks writes against the quota and proposes the NOSPACE alarm. Used only on the event
    loop."""

    def __init__(
        self,
        runtime: Runtime,
        member_id: int,
        applier: Applier,
        proposals: ProposalQueue,
        storage: MemberStorage,
        compactions: CompactionRunner,
        defragmenter: Defragmenter,
    ) -> None:
        self.member_id = member_id
        self._applier = applier
        self._proposals = proposals
        self._log = runtime.log
        self._free_bytes_min = runtime.limits.defrag_free_bytes_min
        self._defragmenter = defragmenter
        self._storage = storage
        self._compactions = compactions
        self._is_proposed = False
        self.is_replaying = False
        self._is_reclaiming = False
        self._is_exceeded = False
        self._refused_bytes = 0
        self._is_own = False
        """Whether this member has raised the alarm since its start, or found it in a loaded state.
        If not, an active alarm comes from a client, and this member doesn't clear it."""

    @property
    def _is_active(self) -> bool:
        return (self.member_id, rpc_pb2.NOSPACE) in self._applier.alarms.pairs()

    def check(self, cost_bytes: int) -> None:
        """Raise `NoSpace` and activate the NOSPACE alarm if `cost_bytes` more would exceed the
        quota."""
        if not self._applier.has_room_for(cost_bytes):
            self.activate()
            self._refused_bytes = max(self._refused_bytes, cost_bytes)
            raise errors.NoSpace

    def activate(self) -> None:
        """Propose the NOSPACE alarm, unless such a proposal is pending."""
        if not self._is_proposed:
            self._log.warn("database space exceeded", quota_bytes=self._applier.quota_bytes)
            self._is_own = True
            self._propose(rpc_pb2.AlarmRequest.ACTIVATE)

    def _propose(self, action: rpc_pb2.AlarmRequest.AlarmAction) -> None:
        request = rpc_pb2.AlarmRequest(action=action, memberID=self.member_id, alarm="NOSPACE")
        with suppress(errors.RequestError):  # the next write or check tries again
            self._proposals.propose(Kind.ALARM, request, CallbackWaiter(self._proposal_done))
            self._is_proposed = True

    def _proposal_done(self, error: errors.RequestError | None) -> None:
        self._is_proposed = False

    # -- recovery

    def adopt(self) -> None:
        """Treat an alarm in a state that was loaded or received as this member's own."""
        self._is_own = self._is_own or self._is_active

    def _sizes(self) -> Sizes:
        backend = self._storage.backend
        coming_bytes = backend.pending_bytes + self._refused_bytes
        return Sizes(
            backend.size_bytes, backend.size_in_use_bytes, coming_bytes, self._applier.quota_bytes
        )

    def remedy(self, *, has_caught_up: bool = False) -> Remedy:
        """Return what this member should do about its space now; see `choose_remedy`."""
        has_alarm = self._applier.alarms.has_nospace
        return choose_remedy(
            self._sizes(), self._free_bytes_min, has_alarm=has_alarm, has_caught_up=has_caught_up
        )

    def clear_if_resolved(self) -> None:
        """Propose to deactivate the alarm that this member has raised, if it has room again."""
        if self._is_proposed or self.is_replaying:
            return
        if not self._is_active:
            self._refused_bytes = 0
        elif self._is_own and self.remedy() is Remedy.CLEAR_ALARM:
            sizes = database_sizes(self._storage.backend)
            self._log.info("clearing the NOSPACE alarm, because there is room again", **sizes)
            self._propose(rpc_pb2.AlarmRequest.DEACTIVATE)

    # -- history

    def suspend(self) -> None:
        """Ignore the quota, because the member applies history."""
        self.is_replaying = True
        self._applier.is_quota_suspended = True

    def resume(self) -> None:
        """Enforce the quota again, as soon as the file is no larger than its data needs. Also
        called at the start, because the member may have been stopped before it got that far."""
        self.is_replaying = False
        self.adopt()
        if not self._is_reclaiming:
            self._reclaim()

    def exceeded(self, *, is_leader: bool) -> None:
        """Handle an applied write that didn't fit.

        A follower first tries to make room. After a pause, it applies many entries at once, and its
        file grows faster than it is compacted. An alarm for that would block writes in the whole
        cluster, although the data fits."""
        if is_leader or not self._may_be_bloated():
            self.activate()
        elif not self._is_reclaiming:
            self._is_exceeded = True
            self._reclaim()

    def _may_be_bloated(self) -> bool:
        return self._applier.store.compact_revision > 0 and self._sizes().exceeds(NEAR_QUOTA_SHARE)

    def _reclaim(self, failure: str = "") -> None:
        """Finish the compactions and defragment, again and again while that can help."""
        if failure or not self._may_be_bloated():
            self._reclaimed()
            return
        self._is_reclaiming = True
        self._applier.is_quota_suspended = True
        # The first wait can end with a flush that began before the last deletions.
        self._compactions.when_finished(lambda: self._storage.when_durable(self._defragment))

    def _defragment(self) -> None:
        if self.remedy(has_caught_up=True) is Remedy.DEFRAGMENT_NOW:
            self._defragmenter.run(self._reclaim)
        else:
            self._reclaimed()

    def _reclaimed(self) -> None:
        is_exceeded = self._is_exceeded
        self._is_exceeded = False
        self._is_reclaiming = False
        self._applier.is_quota_suspended = self.is_replaying
        if is_exceeded and not self._applier.has_room_for(1):
            self.activate()
