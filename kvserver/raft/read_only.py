"""Reads that wait for the confirmation that this member still leads (thesis §6.4, spec/raft.md §7).

Every read gets the next number of this term; heartbeats carry the latest number as their context,
little-endian in 8 bytes, and responses with the number n from a majority prove that this member was
the leader when read n arrived, so they confirm all reads up to n. Responses of other terms are
ignored, and no number is used twice in a term, so a response can't belong to another read. The
queue is dropped at the end of the term.

Owner: the event loop, through `Raft`.
"""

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
    __slots__ = ("_echoed", "_pending", "postponed", "requested")

    def __init__(self) -> None:
        self.requested = 0
        """The sequence number of the latest read index request in this term."""
        self.postponed: list[tuple[int, bytes]] = []
        """The (member ID, context) of each read that waits for the first commit of the term."""
        self._pending: deque[PendingRead] = deque()
        self._echoed: dict[int, int] = {}

    def add(self, from_: int, context: bytes, commit: int) -> None:
        """Queue a read, whose read index is `commit` once a majority confirms the leader."""
        self.requested += 1
        self._pending.append(PendingRead(self.requested, from_, context, commit))

    @property
    def heartbeat_context(self) -> bytes:
        """Return the newest waiting read's sequence number for a heartbeat; empty if none."""
        if not self._pending:
            return b""
        return self.requested.to_bytes(_CONTEXT_BYTES, "little")

    def echoed(self, from_: int, context: bytes) -> None:
        """Record that member `from_` has confirmed the reads up to the number in `context`."""
        if len(context) == _CONTEXT_BYTES:
            number = int.from_bytes(context, "little")
            if self._echoed.get(from_, 0) < number <= self.requested:
                self._echoed[from_] = number

    def take_confirmed(self, configuration: Configuration, self_id: int) -> list[PendingRead]:
        """Reads that a majority of the voters has confirmed, oldest first."""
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
