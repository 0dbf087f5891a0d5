"""Transfers the leadership away from a member whose disk has stalled (spec/cluster.md §4).

Such a leader still sends heartbeats, so no follower starts an election. But it applies only entries
that are on its own disk, so its clients' writes and all lease renewals would wait."""

from __future__ import annotations

from kvserver.member.runtime import Runtime
from kvserver.membership.ids import format_id
from kvserver.raft.rawnode import RawNode


class SlowDiskTransfer:
    """Transfers the leadership away when this leader's disk has stalled while a quorum of other
    members keeps writing. If all disks are slow, the leader stays. Used only on the event loop."""

    def __init__(self, runtime: Runtime, node: RawNode) -> None:
        self._election_seconds = runtime.election_seconds
        self._log = runtime.log
        self._node = node
        self._persisted = 0
        self._behind_since = 0.0

    def tick(self, now: float) -> None:
        node = self._node
        persisted = node.persisted_index
        if not node.is_leader or node.committed <= persisted or persisted != self._persisted:
            self._persisted, self._behind_since = persisted, now
        elif now - self._behind_since > self._election_seconds:
            self._behind_since = now
            self._transfer()

    def _transfer(self) -> None:
        node = self._node
        progress = node.status().progress
        others = [voter for voter in node.conf_state.voters if voter != node.id]
        if others:
            target = max(others, key=lambda voter: progress[voter].match)
            self._log.warn(
                "transferring the leadership because the disk has stalled",
                target_member_id=format_id(target),
            )
            node.transfer_leader(target)
