"""Queues linearizable reads until a majority confirms that this member is still the leader (thesis
§6.4, spec/raft.md §7).

Each read gets a sequence number that is unique in the term. Heartbeats carry the newest number as
their context (8 bytes, little-endian), and followers echo it. Once a majority has echoed n, all
reads up to n are confirmed. The queue is dropped when the term ends.

Used only on the event loop."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Final

from kvserver.raft.confchange import Configuration
from kvserver.raft.quorum import joint_index

_CONTEXT_BYTES: Final = 8


@dataclass(frozen=True, slots=True)
class PendingRead:
    """A read that waits for confirmation, with the requesting member and the read index."""

    number: int
    from_: int
    context: bytes
    index: int


class ReadOnly:
    """The leader's reads that haven't got their read index yet. The name is etcd's."""

    __slots__ = ("_echoed", "_pending", "postponed", "requested")

    def __init__(self) -> None:
        self.requested = 0
        """The sequence number of the latest read index request in this term."""
        self.postponed: list[tuple[int, bytes]] = []
        """The (member ID, context) of each read that waits for the first commit of the term."""
        self._pending: deque[PendingRead] = deque()
        self._echoed: dict[int, int] = {}
        """The highest sequence number that each member has echoed, by member ID."""

    def add(self, from_: int, context: bytes, commit: int) -> None:
        """Queue a read of member `from_`. `context` identifies the request for that member.
        `commit` becomes the read index once a majority confirms the leader."""
        self.requested += 1
        self._pending.append(PendingRead(self.requested, from_, context, commit))

    @property
    def heartbeat_context(self) -> bytes:
        """Return the `context` for the next heartbeat: the sequence number of the newest waiting
        read. It is empty if no read is waiting."""
        if not self._pending:
            return b""
        return self.requested.to_bytes(_CONTEXT_BYTES, "little")

    def record_echo(self, from_: int, context: bytes) -> None:
        """Record a heartbeat response from member `from_`. Its `context` holds the sequence number
        of the newest read for which that member confirms the leader."""
        if len(context) == _CONTEXT_BYTES:
            number = int.from_bytes(context, "little")
            if self._echoed.get(from_, 0) < number <= self.requested:
                self._echoed[from_] = number

    def take_confirmed(self, configuration: Configuration, self_id: int) -> list[PendingRead]:
        """Remove and return the reads for which a majority of the voters has confirmed the leader,
        oldest first."""
        self._echoed[self_id] = self.requested
        confirmed = joint_index(
            configuration.voters,
            configuration.voters_outgoing,
            lambda voter: self._echoed.get(voter, 0),
        )
        reads = []
        while self._pending and self._pending[0].number <= confirmed:
            reads.append(self._pending.popleft())
        return reads
