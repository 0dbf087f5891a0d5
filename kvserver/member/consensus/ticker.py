"""Advances raft's clock, and ends the requests that have waited too long."""

from __future__ import annotations

from functools import partial

from kvserver.member.consensus.leader_checks import HeartbeatTimer, SlowDiskTransfer, TimeoutErrors
from kvserver.member.consensus.leadership import Leadership
from kvserver.member.consensus.pause_detector import PauseDetector
from kvserver.member.consensus.raft_messages import RaftMessageQueue
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.failpoint_delay import FailpointDelay
from kvserver.member.proposals import ProposalQueue
from kvserver.member.reads import ReadIndexQueue
from kvserver.member.runtime import Runtime
from kvserver.raft.rawnode import RawNode


class Ticker:
    """Drives raft's ticks and the request timeouts. Used only on the event loop."""

    def __init__(
        self,
        *,
        runtime: Runtime,
        node: RawNode,
        storage: MemberStorage,
        leadership: Leadership,
        proposals: ProposalQueue,
        reads: ReadIndexQueue,
        messages: RaftMessageQueue,
        pauses: PauseDetector,
        timeouts: TimeoutErrors,
        ready_delay: FailpointDelay,
    ) -> None:
        self._runtime = runtime
        self._node = node
        self._storage = storage
        self._leadership = leadership
        self._proposals = proposals
        self._reads = reads
        self._messages = messages
        self._pauses = pauses
        self._timeouts = timeouts
        self._ready_delay = ready_delay
        self._heartbeats = HeartbeatTimer(runtime, node)
        self._slow_disk = SlowDiskTransfer(runtime, node)

    def tick(self, now: float) -> None:
        """Advance raft and the timeouts by one heartbeat interval."""
        self._expire_requests(now)
        if self._ready_delay.is_active:
            return  # the failpoint `raftBeforeSave` stalls raft
        self._pauses.note_running(now, is_leader=self._node.leader == self._node.id)
        self._heartbeats.tick(now)
        self._tick_raft()
        self.campaign_if_alone()
        self._slow_disk.tick(now)
        if self._node.is_leader:
            # Retry the proposals that were held during a leadership transfer, because the transfer
            # may have failed.
            self._messages.retry_held_proposals()
        if self._leadership.leader:
            self._reads.retry_rounds(now)
        self._runtime.wakeup.request()

    def _expire_requests(self, now: float) -> None:
        """End the proposals and reads that have waited longer than the request timeout.

        Proposals that were forwarded to an earlier leader may end sooner: one election timeout
        after the new leader's first commit."""
        started_before = now - self._runtime.request_timeout_seconds
        new_leader_before = now - self._runtime.election_seconds
        timeout_error = partial(self._timeouts.choose, self._leadership.leader)
        self._proposals.expire(started_before, new_leader_before, timeout_error)
        self._messages.expire(started_before)
        self._reads.expire(now)

    def _tick_raft(self) -> None:
        """Advance raft's clock by one tick. A follower or candidate skips the tick while a WAL
        write is in progress.

        Otherwise, with a very slow disk, each election would time out before the votes are written,
        and no leader would ever be elected."""
        if self._node.is_leader or not self._storage.appender.writes_under_way:
            self._node.tick()

    def campaign_if_alone(self) -> None:
        """Campaign at once if this member is the only voter. No other member can be elected, so
        an election timeout would only delay the clients (spec/cluster.md §4)."""
        is_sole_voter = self._node.conf_state.voters == (self._node.id,)
        is_writing = self._storage.appender.writes_under_way > 0
        if is_sole_voter and not self._leadership.leader and not is_writing:
            self._node.campaign()
            self._runtime.wakeup.request()

    def fast_forward(self, ticks: int) -> None:
        """Advance raft's clock by `ticks` at startup if no leader is known, to start the first
        election sooner (spec/cluster.md §4)."""
        if not self._leadership.leader and not self._runtime.scheduler.is_stopped:
            for _ in range(ticks):
                self._tick_raft()
            self._runtime.wakeup.request()
