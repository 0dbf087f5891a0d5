"""Proposes the revocation of expired leases (spec/lease.md §8)."""

from __future__ import annotations

from kvserver import errors
from kvserver.apply.command import Kind
from kvserver.auth.store import AuthStore
from kvserver.member.proposals import CallbackWaiter, ProposalQueue
from kvserver.member.runtime import Counters
from kvserver.proto import rpc_pb2


class LeaseRevoker:
    """Revokes the expired leases that the periodic check or a late renewal finds. Used only on the
    event loop."""

    def __init__(self, proposals: ProposalQueue, auth: AuthStore, counters: Counters) -> None:
        self._proposals = proposals
        self._auth = auth
        self._counters = counters
        self.revokes_in_flight = 0

    def revoke_expired(self, lease_id: int) -> None:
        """Propose to revoke an expired lease. If that fails, the lease becomes due again later."""
        request = rpc_pb2.LeaseRevokeRequest(ID=lease_id)
        waiter = CallbackWaiter(self._revoked)
        # Revoke as root. With authentication enabled, a revoke without a user could be refused, and
        # the lease would never expire (spec/auth.md §3).
        root = self._auth.internal_root
        self.revokes_in_flight += 1
        try:
            self._proposals.propose_as_leader(Kind.LEASE_REVOKE, request, waiter, root)
        except errors.RequestError as error:
            self._revoked(error)

    def _revoked(self, error: errors.RequestError | None) -> None:
        self.revokes_in_flight -= 1
        if error is None:
            self._counters.leases_expired += 1
