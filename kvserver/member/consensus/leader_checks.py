"""Detects problems of the leader.

- `HeartbeatTimer` logs heartbeats that this leader sends too late.
- `SlowDiskTransfer` gives the leadership to another member if this leader's disk has stalled.
- `TimeoutErrors` reports whether a write timed out because the leader failed or was unreachable."""

from __future__ import annotations

from kvserver import errors
from kvserver.member.consensus.raft_messages import Network
from kvserver.member.runtime import Runtime
from kvserver.membership import Membership
from kvserver.membership.ids import format_id
from kvserver.raft.rawnode import RawNode


class HeartbeatTimer:
    """Detects heartbeats that a leader sends too late, because its event loop was busy or its
    process was not running (spec/observability.md §6). Used only on the event loop."""

    def __init__(self, runtime: Runtime, node: RawNode) -> None:
        self._heartbeat_seconds = runtime.config.heartbeat_seconds
        self._counters = runtime.counters
        self._log = runtime.log
        self._node = node
        self._term = 0
        self._sent_at = 0.0

    def tick(self, now: float) -> None:
        """Check before a raft tick whether the leader's heartbeat is late, i.e. more than two
        intervals after the previous one. As in etcd, the metric counts it once per follower."""
        node = self._node
        if not node.is_leader:
            self._term = 0
            return
        expected_seconds = 2 * self._heartbeat_seconds
        exceeded_seconds = now - self._sent_at - expected_seconds
        if exceeded_seconds > 0 and self._term == node.term:
            configuration = node.conf_state
            for follower in {*configuration.voters, *configuration.learners} - {node.id}:
                self._counters.late_heartbeats += 1
                self._log.warn(
                    "leader failed to send out heartbeat on time; took too long, "
                    "leader is overloaded likely from slow disk",
                    to=format_id(follower),
                    heartbeat_interval=self._heartbeat_seconds,
                    expected_duration=expected_seconds,
                    exceeded_duration=exceeded_seconds,
                )
        self._term = node.term
        self._sent_at = now


class SlowDiskTransfer:
    """Transfers the leadership away when this leader's disk has stalled while a quorum of other
    members keeps writing (spec/cluster.md §4). If all disks are slow, the leader stays.

    Such a leader still sends heartbeats, so no follower starts an election. But it applies only
    entries that are on its own disk, so its clients' writes and all lease renewals would wait. Used
    only on the event loop."""

    def __init__(self, runtime: Runtime, node: RawNode) -> None:
        self._election_seconds = runtime.election_seconds
        self._log = runtime.log
        self._node = node
        self._persisted = 0
        self._behind_since = 0.0

    def tick(self, now: float) -> None:
        node = self._node
        persisted = node.persisted_index
        is_behind_quorum = node.is_leader and persisted < node.committed
        has_progressed = persisted != self._persisted
        if has_progressed or not is_behind_quorum:
            self._persisted = persisted
            self._behind_since = now
        elif now - self._behind_since > self._election_seconds:
            self._behind_since = now
            self._transfer()

    def _transfer(self) -> None:
        node = self._node
        progress = node.status().progress
        other_voters = [voter for voter in node.conf_state.voters if voter != node.id]
        if other_voters:
            target = max(other_voters, key=lambda voter: progress[voter].match)
            self._log.warn(
                "transferring the leadership because the disk has stalled",
                target_member_id=format_id(target),
            )
            node.transfer_leader(target)


class TimeoutErrors:
    """Chooses which of etcd's timeout errors a timed-out write gets, based on the likely cause
    (spec/kv.md E5). Used only on the event loop."""

    def __init__(self, network: Network, membership: Membership, election_seconds: float) -> None:
        self.leader_since = 0.0
        """The time of the last leader change."""
        self._network = network
        self._membership = membership
        self._election_seconds = election_seconds

    def choose(self, leader: int, started_at: float) -> errors.RequestError:
        """Return the error for a write that began at `started_at`. `leader` is 0 if unknown."""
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
        connected = [member for member in members if is_connected(member.id)]
        return len(connected) > len(members) // 2
