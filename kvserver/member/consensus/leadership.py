"""Tracks which member is the leader, and updates leases and waiting requests when that changes.

A leader whose process was paused may have been replaced without noticing. `is_active_leader`
detects this risk, and `confirm_leadership` asks a quorum whether this member still leads."""

from __future__ import annotations

import asyncio

from kvserver import errors
from kvserver.lease.lessor import Lessor
from kvserver.member.consensus.leader_checks import TimeoutErrors
from kvserver.member.consensus.pause_detector import PauseDetector
from kvserver.member.consensus.raft_messages import Network, RaftMessageQueue
from kvserver.member.failpoint_delay import FailpointDelay
from kvserver.member.reads import ReadIndexQueue
from kvserver.member.runtime import Runtime
from kvserver.raft.rawnode import RawNode
from kvserver.wire.response_header import ResponseHeaderEncoder

TRANSFER_TIMED_OUT = "etcdserver: request timed out, leader transfer took too long"


class Leadership:
    """This member's role, as of the last raft `Ready` that the loop has handled. Used only on the
    event loop."""

    def __init__(
        self,
        *,
        runtime: Runtime,
        node: RawNode,
        lessor: Lessor,
        reads: ReadIndexQueue,
        messages: RaftMessageQueue,
        network: Network,
        header: ResponseHeaderEncoder,
        pauses: PauseDetector,
        timeouts: TimeoutErrors,
        ready_delay: FailpointDelay,
    ) -> None:
        self._runtime = runtime
        self._node = node
        self._lessor = lessor
        self._reads = reads
        self._messages = messages
        self._network = network
        self._header = header
        self._pauses = pauses
        self._timeouts = timeouts
        self._ready_delay = ready_delay
        self.leader = 0
        """The leader's ID; 0 if it is unknown."""
        self.is_leader = False
        self.is_learner = node.id in node.conf_state.learners
        self._started_term = 0
        """The latest term whose first entry this member has applied as the leader."""
        self._changed = asyncio.Event()

    @property
    def has_leader(self) -> bool:
        return self.leader != 0

    def note_leader(self, leader: int) -> None:
        """Handle a change of raft's leader or of this member's role."""
        if leader and leader != self.leader:
            self._runtime.counters.leader_changes += 1
            self._timeouts.leader_since = self._runtime.clock.monotonic()
            self._reads.fail_unconfirmed(errors.LeaderChanged())
            self._messages.retry_held_proposals()
        self.leader = leader
        was_leader = self.is_leader
        self.is_leader = leader == self._node.id
        remains_leader = was_leader and self.is_leader
        if not remains_leader:
            self._pauses.note_leadership_known()
        self._header.set_term(self._node.term)
        if was_leader and not self.is_leader:
            self._lessor.demote()
            self._network.abort_snapshots()
        self._wake_waiters()

    def note_term_started(self, term: int) -> None:
        """Start the lease timers if this member is the leader of `term`.

        Called when the first entry of `term` has been applied. The timers must not start earlier,
        because lease grants and checkpoints from earlier terms may still be unapplied
        (spec/lease.md P1).

        A second call in the same term does nothing, because restarting the timers would extend
        leases that are being revoked. Such a call follows a conf change that raft has rejected: its
        entry is empty, like the first entry of a term."""
        is_current_term = term == self._node.term
        if self.is_leader and is_current_term and term > self._started_term:
            self._started_term = term
            self._lessor.promote(self._runtime.clock.monotonic(), self._runtime.election_seconds)
            self._wake_waiters()

    def _wake_waiters(self) -> None:
        self._changed.set()
        self._changed.clear()

    async def leader_known(self) -> None:
        """Wait until this member knows a leader."""
        while not self.leader:
            await self._changed.wait()

    async def term_started(self, after: int) -> int:
        """Wait until this member is the leader in a term greater than `after`, and has applied all
        entries that earlier leaders committed. Return that term."""
        while self._started_term <= after:
            await self._changed.wait()
        return self._started_term

    async def move_leader(self, target: int) -> None:
        """Transfer the leadership to `target`. Raises `RequestError` when it takes too long."""
        self._node.transfer_leader(target)
        self._runtime.wakeup.request()
        try:
            async with asyncio.timeout(self._runtime.request_timeout_seconds):
                while self.leader != target:
                    await self._changed.wait()
        except TimeoutError:
            raise errors.RequestError(TRANSFER_TIMED_OUT) from None

    def is_active_leader(self, now: float) -> bool:
        """Whether this leader can be sure that no other member has been elected. The caller must
        check that this member is the leader.

        After a pause of several ticks, the result is False until a quorum confirms the leadership.
        Otherwise a replaced leader could renew a lease that the new leader then revokes, while the
        client still relies on it (spec/lease.md K7)."""
        return not self._pauses.is_leadership_doubtful(now)

    def is_blocked(self, now: float) -> bool:
        """Whether the failpoint `raftBeforeSave` has stalled raft for so long that the other
        members may have elected a new leader."""
        return (
            self._ready_delay.is_active
            and self._pauses.is_tick_overdue(now)
            and not self._node.is_alone
        )

    async def confirm_leadership(self) -> None:
        """Check with a quorum whether this member still leads, so that `is_leader` is up to date.
        Raises `RequestError` if the check fails, for example because no quorum responds in time."""
        pauses = self._pauses
        pauses.note_running(self._runtime.clock.monotonic(), is_leader=True)
        term_before = self._node.term
        pauses_before = pauses.long_pauses
        if not self._node.is_alone:
            await self._reads.readable()
        # If the process was paused again, the quorum's responses may have waited in a socket while
        # the others elected a new leader. Later requests then need another confirmation.
        was_paused = pauses.long_pauses != pauses_before
        if self._node.is_leader and self._node.term == term_before and not was_paused:
            pauses.note_leadership_known()
