"""Chooses the error for a write that has timed out, by its likely cause (spec/kv.md E5)."""

from __future__ import annotations

from kvserver import errors
from kvserver.member.consensus.raft_messages import Network
from kvserver.membership import Membership


class TimeoutErrors:
    """Chooses which of etcd's timeout errors a timed-out write gets, based on the likely cause.
    Used only on the event loop."""

    def __init__(self, network: Network, membership: Membership, election_seconds: float) -> None:
        self.leader_since = 0.0
        """The time of the last leader change."""
        self._network = network
        self._membership = membership
        self._election_seconds = election_seconds

    def choose(self, leader: int, started_at: float) -> errors.RequestError:
        if self.leader_since - 2 * self._election_seconds < started_at < self.leader_since:
            return errors.TimeoutDueToLeaderFail()
        if leader and not self._was_connected_since(leader, started_at):
            return errors.TimeoutDueToConnectionLost()
        return errors.Timeout()

    def _was_connected_since(self, leader: int, time: float) -> bool:
        """Whether this member has been connected to the leader since `time`. If this member is the
        leader, it must have been connected to a quorum instead."""
        own_id = self._network.identity.member_id

        def is_connected(member: int) -> bool:
            since = self._network.active_since(member)
            return member == own_id or (since is not None and since < time)

        if leader != own_id:
            return is_connected(leader)
        members = self._membership.members()
        return sum(is_connected(member.id) for member in members) > len(members) // 2
