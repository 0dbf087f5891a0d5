"""Decides when a WAL append may run on the event loop.

Using the WAL's thread costs a single write more time than a fast disk does: two threads are woken,
each with the GIL in between. So a member writes a short append on the loop itself, but only while
all its clients are waiting for that write anyway. Otherwise a slow disk would delay reads, watches
and leases.
"""

from __future__ import annotations

from kvserver.lease.lessor import Lessor
from kvserver.limits import INLINE_APPEND_BYTES_MAX, INLINE_APPEND_QUIET_SECONDS
from kvserver.member.consensus.raft_messages import RaftMessageQueue
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.proposals import ProposalQueue
from kvserver.member.reads import ReadIndexQueue
from kvserver.transport.counters import Counters
from kvserver.watch import WatchHub


class InlineAppendPolicy:
    """Owner: the event loop."""

    def __init__(
        self,
        proposals: ProposalQueue,
        reads: ReadIndexQueue,
        messages: RaftMessageQueue,
        hub: WatchHub,
        lessor: Lessor,
        storage: MemberStorage,
        clients: Counters,
    ) -> None:
        self._proposals = proposals
        self._reads = reads
        self._messages = messages
        self._hub = hub
        self._lessor = lessor
        self._storage = storage
        self._clients = clients
        self._others = 0
        self._until = 0.0

    def look(self, now: float) -> None:
        """At each tick: requests other than writes disable inline appends for a while."""
        # The server's own proposals make the number smaller, which does no harm.
        received = self._clients.messages_received()
        others = received - self._proposals.taken + self._messages.reads_asked
        if others > self._others:
            self._until = now + INLINE_APPEND_QUIET_SECONDS
        self._others = others

    def allowed(self, entries: int, append_bytes: int, *, leads: bool) -> bool:
        """Whether no other client would notice an append of so many entries and bytes.

        The thread is faster for a leader with several writes, and for a follower that has forwarded
        a client's write: their loops have other work meanwhile.
        """
        proposals = self._proposals
        if leads and (entries > 1 or len(proposals.appended) > 1):
            return False
        return not (
            append_bytes > INLINE_APPEND_BYTES_MAX
            or proposals.new
            or proposals.forwarded
            or self._reads.waiting
            or self._reads.rounds
            or self._hub.streams
            or len(self._lessor)  # a renewal may arrive at any time
            or self._storage.is_busy
            or proposals.now < self._until
        )
