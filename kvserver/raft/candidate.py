"""Message handlers of candidates and pre-candidates (spec/raft.md §5).

A pre-candidate asks whether it would win an election, before it starts a new term as a candidate.
Both roles have the same handlers, except that a pre-candidate counts pre-votes instead of votes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from kvserver.raft import election, follower
from kvserver.raft.errors import DropReason, ProposalDropped
from kvserver.raft.state import Raft
from kvserver.raft.types import Message, MessageType

Handler = Callable[[Raft, Message], None]


def _as_follower(handler: Handler) -> Handler:
    """Wrap a follower's handler so that the candidate first becomes a follower of the sender, which
    is the leader of this term."""

    def handle(raft: Raft, message: Message) -> None:
        raft.become_follower(message.term, message.from_)
        handler(raft, message)

    return handle


def _count_vote(raft: Raft, message: Message) -> None:
    election.count_vote(raft, message.from_, not message.reject)


def _count_pre_vote(raft: Raft, message: Message) -> None:
    """Count a pre-vote response. A granted pre-vote must be for this member's next term. Otherwise
    it belongs to an older campaign, and is ignored."""
    if message.reject or message.term == raft.term + 1:
        election.count_vote(raft, message.from_, not message.reject)


def _drop_proposal(raft: Raft, message: Message) -> None:
    raise ProposalDropped(DropReason.CANDIDATE)


_COMMON: Final[Mapping[MessageType, Handler]] = {
    MessageType.APPEND: _as_follower(follower.handle_append),
    MessageType.HEARTBEAT: _as_follower(follower.handle_heartbeat),
    MessageType.SNAPSHOT: _as_follower(follower.handle_snapshot),
    MessageType.PROPOSE: _drop_proposal,
}
PRE_CANDIDATE_HANDLERS: Final[Mapping[MessageType, Handler]] = {
    **_COMMON,
    MessageType.PRE_VOTE_RESPONSE: _count_pre_vote,
}
CANDIDATE_HANDLERS: Final[Mapping[MessageType, Handler]] = {
    **_COMMON,
    MessageType.VOTE_RESPONSE: _count_vote,
}
