"""Notices that a member's process was paused, for example by swapping or a frozen virtual machine.

Raft measures time in ticks, and a paused process doesn't tick. So a paused leader doesn't notice
that the other members may have elected a new leader. If the old leader then renewed a lease, the
new leader would miss the renewal and revoke the lease too early.

After a pause, a leader therefore renews no leases until a quorum has confirmed its leadership
(spec/lease.md K7)."""

from __future__ import annotations

from kvserver.limits import MISSED_TICKS_MAX


class PauseDetector:
    """Measures the gaps between a member's ticks. Times are monotonic seconds. Used only on the
    event loop."""

    def __init__(self, now: float, heartbeat_seconds: float, election_seconds: float) -> None:
        self.last_running_at = now
        """When the process was last seen running: at a raft tick or a check of the leadership."""
        self.long_pauses = 0
        """The number of gaps that were longer than an election timeout."""
        self._gap_seconds_max = MISSED_TICKS_MAX * heartbeat_seconds
        self._election_seconds = election_seconds
        self._was_paused_as_leader = False

    def is_tick_overdue(self, now: float) -> bool:
        return now - self.last_running_at > self._gap_seconds_max

    def is_leadership_doubtful(self, now: float) -> bool:
        """Whether this leader has been paused since it was elected or last confirmed."""
        return self._was_paused_as_leader or self.is_tick_overdue(now)

    def note_running(self, now: float, *, is_leader: bool) -> None:
        """Record that the process is running now, and whether it was paused since the last call."""
        if is_leader and self.is_tick_overdue(now):
            self._was_paused_as_leader = True
        if now - self.last_running_at > self._election_seconds:
            self.long_pauses += 1
        self.last_running_at = now

    def note_leadership_known(self) -> None:
        """Forget earlier pauses, because the leadership has begun, ended or been confirmed."""
        self._was_paused_as_leader = False
