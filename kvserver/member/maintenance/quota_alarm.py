"""Activates the NOSPACE alarm when a write doesn't fit the backend's quota (spec/kv.md L5)."""

from __future__ import annotations

from contextlib import suppress

from kvserver import errors
from kvserver.apply.applier import Applier
from kvserver.apply.command import Kind
from kvserver.member.proposals import CallbackWaiter, ProposalQueue
from kvserver.observability.logs import Logger
from kvserver.proto import rpc_pb2


class QuotaAlarm:
    """Checks writes against the quota and proposes the NOSPACE alarm. Used only on the event
    loop."""

    def __init__(
        self, member_id: int, applier: Applier, proposals: ProposalQueue, log: Logger
    ) -> None:
        self._request = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=member_id, alarm=rpc_pb2.NOSPACE
        )
        self._applier = applier
        self._proposals = proposals
        self._log = log
        self._is_proposed = False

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
