"""Detects heartbeats that a leader sends too late, because its event loop was busy or its process
was not running (spec/observability.md §6)."""

from __future__ import annotations

from kvserver.member.runtime import Runtime
from kvserver.membership.ids import format_id
from kvserver.raft.rawnode import RawNode


class HeartbeatTimer:
    """Measures the time between a leader's ticks, which send the heartbeats. Used only on the event
    loop."""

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
        self._term, self._sent_at = node.term, now
