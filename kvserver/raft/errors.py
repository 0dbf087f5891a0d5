"""Exceptions of the consensus core."""

from enum import Enum

from kvserver.errors import DamagedLog, FatalError, KeydeckError

DIVERGED = "the members' logs have diverged"
"""Part of the error message with which a member stops if its leader lacks a committed entry. The
Kubernetes operator searches for this text."""


class InvariantViolation(FatalError):
    """A safety property of Raft does not hold; the member must stop."""


class AcknowledgedEntriesLost(InvariantViolation, DamagedLog):
    """The leader has an acknowledgement for entries that this member's log doesn't have."""


class OutdatedCopy(InvariantViolation):
    """The same, but the member doesn't have the leader's term on disk either. So it may have lost
    votes too, as an old copy of its data directory has."""


def check(holds: bool, message: str, *values: object) -> None:
    """Raise `InvariantViolation` if the condition `holds` is false. The error text is `message %
    values`, which is only formatted in that case."""
    if not holds:
        raise violation(message, *values)


def violation(message: str, *values: object) -> InvariantViolation:
    """Return an `InvariantViolation` to raise. Hot paths test their condition inline and use this
    function, because calling `check` is slower."""
    return InvariantViolation("raft: " + (message % values if values else message))


class MalformedMessage(KeydeckError):
    """The bytes are not a valid raftpb message or a valid frame of a peer stream."""


class DropReason(Enum):
    NO_LEADER = "no leader is known"
    CANDIDATE = "an election is in progress"
    TRANSFER = "leadership is being transferred"
    REMOVED = "the leader is no longer a member"


class ProposalDropped(KeydeckError):
    """The proposal was dropped, and nothing of it is in the log (spec/raft.md §8)."""

    def __init__(self, reason: DropReason) -> None:
        super().__init__(reason.value)
        self.reason = reason
