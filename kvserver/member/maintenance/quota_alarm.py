"""Activates the NOSPACE alarm when a write doesn't fit the backend's quota (spec/kv.md L5), and
clears it when there is room again.

A member that has fallen behind is an exception. While it applies the missed entries (a "replay"),
its file grows faster than compactions free space. The file can then exceed the quota although the
cluster's data fits, and an alarm would block all writes needlessly.

So the member ignores the quota during a replay; the other members still enforce it. Afterwards, it
"reclaims" space if necessary: it finishes its compactions and defragments.

A learner never raises the alarm, because it must not be able to stop the voters' writes. It logs a
warning instead, and keeps applying entries."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from kvserver import errors
from kvserver.apply.applier import Applier
from kvserver.apply.command import Kind
from kvserver.auth.identity import Identity
from kvserver.member.disk.defragmenter import Defragmenter, database_sizes
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.maintenance.compaction_runner import CompactionRunner
from kvserver.member.maintenance.quota_reserve import QuotaReserve
from kvserver.member.maintenance.space_policy import NEAR_QUOTA_SHARE, Remedy, Sizes, choose_remedy
from kvserver.member.proposals import CallbackWaiter, ProposalQueue
from kvserver.member.runtime import Runtime
from kvserver.proto import rpc_pb2

C = TypeVar("C")
LEARNER_CHECK_SECONDS = 60.0
"""How long a learner that is over its quota waits before it reclaims space and warns again."""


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
        reserve: QuotaReserve,
    ) -> None:
        self.member_id = member_id
        self._applier = applier
        self._proposals = proposals
        self._log = runtime.log
        self._clock = runtime.clock
        self._learner_warned_at = -math.inf
        self._free_bytes_min = runtime.limits.defrag_free_bytes_min
        self._defragmenter = defragmenter
        self._storage = storage
        self._compactions = compactions
        self._reserve = reserve
        self._is_proposal_pending = False
        self.is_replaying = False
        self._is_reclaiming = False
        self._has_write_over_quota = False
        self._largest_refused_bytes = 0
        self._owns_alarm = False
        """Whether this member may clear its NOSPACE alarm. True if the member has raised the
        current alarm itself, or after `adopt_active_alarm` has found it active. Otherwise a client
        has activated the alarm, and a client must clear it."""

    @property
    def _is_active(self) -> bool:
        return (self.member_id, rpc_pb2.NOSPACE) in self._applier.alarms.pairs()

    @property
    def _is_voter(self) -> bool:
        member = self._applier.membership.get(self.member_id)
        return member is not None and not member.is_learner

    def check_call(self, cost_bytes: int, call: C, identify: Callable[[C], Identity]) -> Identity:
        """Run `check` for the user of `call`, and return that user's identity. As in etcd, a full
        database is reported before an invalid token (spec/kv.md §4)."""
        try:
            identity = identify(call)
        except errors.InvalidAuthToken:
            self.check(cost_bytes, "")
            raise
        self.check(cost_bytes, identity.username)
        return identity

    def check(self, cost_bytes: int, user: str) -> None:
        """Raise `NoSpace` and activate the NOSPACE alarm if `cost_bytes` more would exceed the
        quota. If `user` is stopped, raise `NoSpace` without an alarm."""
        self._reserve.check(user, cost_bytes)
        if not self._applier.has_room_for(cost_bytes):
            self.activate()
            self._largest_refused_bytes = max(self._largest_refused_bytes, cost_bytes)
            raise errors.NoSpace

    def activate(self) -> None:
        """Propose the NOSPACE alarm, unless such a proposal is pending or this is a learner."""
        if not self._is_voter:
            self._learner_warned_at = self._clock.monotonic()
            self._log.warn(
                "this learner's database exceeds its quota; restart it with a larger "
                "--quota-backend-bytes before you promote it, or it will stop the cluster's writes",
                quota_bytes=self._applier.quota_bytes,
                database_bytes=self._storage.database_bytes,
            )
        elif not self._is_proposal_pending:
            self._log.warn("database space exceeded", quota_bytes=self._applier.quota_bytes)
            self._owns_alarm = True
            self._propose(rpc_pb2.AlarmRequest.ACTIVATE)

    def _propose(self, action: rpc_pb2.AlarmRequest.AlarmAction) -> None:
        request = rpc_pb2.AlarmRequest(action=action, memberID=self.member_id, alarm="NOSPACE")
        with suppress(errors.RequestError):  # the next write or check tries again
            self._proposals.propose(Kind.ALARM, request, CallbackWaiter(self._proposal_done))
            self._is_proposal_pending = True

    def _proposal_done(self, error: errors.RequestError | None) -> None:
        self._is_proposal_pending = False

    # -- clearing the alarm

    def adopt_active_alarm(self) -> None:
        """If this member's NOSPACE alarm is active, assume that the member raised it, so that it
        may clear it later. Called at startup, and after a snapshot or a replay."""
        self._owns_alarm = self._owns_alarm or self._is_active

    def sizes(self) -> Sizes:
        backend = self._storage.backend
        # The file also needs room for the unflushed changes, and for a retry of a refused write.
        pending_and_refused_bytes = backend.pending_bytes + self._largest_refused_bytes
        return Sizes(
            backend.size_bytes,
            backend.size_in_use_bytes,
            pending_and_refused_bytes,
            self._applier.quota_bytes,
        )

    def remedy(self, *, has_caught_up: bool = False) -> Remedy:
        """Return what this member should do about its space now; see `choose_remedy`.
        `has_caught_up` means that the member has just applied a backlog of entries."""
        return choose_remedy(
            self.sizes(),
            self._free_bytes_min,
            has_alarm=self._applier.alarms.has_nospace,
            has_caught_up=has_caught_up,
            is_in_reserve=self._reserve.needs_space,
        )

    def clear_if_resolved(self) -> None:
        """Propose to deactivate the alarm that this member has raised, if it has room again."""
        if self._is_proposal_pending or self.is_replaying:
            return
        if not self._is_active:
            self._largest_refused_bytes = 0
            self._owns_alarm = False
        elif self._owns_alarm and self.remedy() is Remedy.CLEAR_ALARM:
            sizes = database_sizes(self._storage.backend)
            self._log.info("clearing the NOSPACE alarm, because there is room again", **sizes)
            self._propose(rpc_pb2.AlarmRequest.DEACTIVATE)

    # -- replaying old entries

    def suspend(self) -> None:
        """Ignore the quota while the member replays old entries."""
        self.is_replaying = True
        self._applier.is_quota_suspended = True

    def resume(self) -> None:
        """Enforce the quota again after a replay. If the replay may have bloated the database file,
        first reclaim the free space.

        Also called at startup, because the member may have been stopped before it had reclaimed the
        space."""
        self.is_replaying = False
        self.adopt_active_alarm()
        if not self._is_reclaiming:
            self._reclaim()

    def handle_write_over_quota(self, *, is_leader: bool) -> None:
        """Activate the NOSPACE alarm, because an applied write has exceeded the quota.

        A follower first tries to make room. After a pause, it applies many entries at once, and its
        file grows faster than it is compacted. An alarm would then block writes in the whole
        cluster, although the data fits."""
        if not self._is_voter and (
            self._clock.monotonic() < self._learner_warned_at + LEARNER_CHECK_SECONDS
        ):
            return
        if is_leader or not self._may_be_bloated():
            self.activate()
        elif not self._is_reclaiming:
            self._has_write_over_quota = True
            self._reclaim()

    def _may_be_bloated(self) -> bool:
        """Whether the file is near the quota, and compactions may have left free pages in it."""
        return self._applier.store.compact_revision > 0 and self.sizes().exceeds(NEAR_QUOTA_SHARE)

    def _reclaim(self, failure: str = "") -> None:
        """Wait for the running compactions, then defragment. Repeat both while that can free enough
        space. `failure` is the error of the previous defragmentation, if it failed."""
        if failure or not self._may_be_bloated():
            self._reclaimed()
            return
        self._is_reclaiming = True
        self._applier.is_quota_suspended = True
        # Wait for a second flush, because the flush that `when_finished` waits for may have begun
        # before the compaction's last deletions.
        self._compactions.when_finished(lambda: self._storage.when_durable(self._defragment))

    def _defragment(self) -> None:
        if self.remedy(has_caught_up=True) is Remedy.DEFRAGMENT_NOW:
            self._defragmenter.run(self._reclaim)
        else:
            self._reclaimed()

    def _reclaimed(self) -> None:
        is_exceeded = self._has_write_over_quota or not self._is_voter
        self._has_write_over_quota = False
        self._is_reclaiming = False
        self._applier.is_quota_suspended = self.is_replaying
        if is_exceeded and not self._applier.has_room_for(1):
            self.activate()
