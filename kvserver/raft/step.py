"""Dispatches incoming raft messages: checks each message's term, then calls the handler for this
member's role (spec/raft.md §3).

Handlers are functions of (raft, message). Requests for votes are handled equally in all roles, so
they have their own table.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from kvserver.raft import candidate, election, follower, leader
from kvserver.raft.state import Raft
from kvserver.raft.types import CAMPAIGN_TRANSFER, NO_ID, NUMBER_MAX, Message, MessageType, Role

Handler = Callable[[Raft, Message], None]

_ANY_ROLE: Final[Mapping[MessageType, Handler]] = {
    MessageType.VOTE: election.handle_vote_request,
    MessageType.PRE_VOTE: election.handle_vote_request,
}
_BY_ROLE: Final[Mapping[Role, Mapping[MessageType, Handler]]] = {
    Role.FOLLOWER: follower.HANDLERS,
    Role.PRE_CANDIDATE: candidate.PRE_CANDIDATE_HANDLERS,
    Role.CANDIDATE: candidate.CANDIDATE_HANDLERS,
    Role.LEADER: leader.HANDLERS,
}
_FROM_LEADER: Final = frozenset({MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT})


def step(raft: Raft, message: Message) -> None:
    """Process a message. Types that don't concern the current role are ignored.

    Raises ProposalDropped for a proposal that isn't accepted.
    """
    if message.term != 0 and message.term != raft.term and not _handle_other_term(raft, message):
        return
    handler = _BY_ROLE[raft.role].get(message.type) or _ANY_ROLE.get(message.type)
    if handler is not None:
        handler(raft, message)


def _handle_other_term(raft: Raft, message: Message) -> bool:
    """Handle a message whose term differs from this member's term. A newer term usually makes this
    member a follower. Return False if the message must be dropped."""
    if message.term < raft.term:
        _respond_to_stale(raft, message)
        return False
    if message.term > NUMBER_MAX:
        return False
    kind = message.type
    # A member with an active leader ignores candidates, except during a leadership transfer.
    # Otherwise a removed member, which gets no heartbeats, could force the leader to step down
    # with every campaign (thesis §4.2.3).
    is_vote = kind in (MessageType.VOTE, MessageType.PRE_VOTE)
    if is_vote and raft.is_in_lease and message.context != CAMPAIGN_TRANSFER:
        return False
    # A pre-vote request and a granted pre-vote contain the next term. That term only starts with
    # the real election, so this member doesn't adopt it.
    is_granted_pre_vote = kind is MessageType.PRE_VOTE_RESPONSE and not message.reject
    keeps_term = kind is MessageType.PRE_VOTE or is_granted_pre_vote
    if not keeps_term:
        raft.become_follower(message.term, message.from_ if kind in _FROM_LEADER else NO_ID)
    return True


def _respond_to_stale(raft: Raft, message: Message) -> None:
    """Answer a message from an older term with the current term, in the cases where the sender
    wouldn't otherwise learn of the new term."""
    if not (raft.config.check_quorum or raft.config.pre_vote):
        return
    if message.type in (MessageType.HEARTBEAT, MessageType.APPEND):
        # Make the stale leader step down. Otherwise this member could never rejoin: this member
        # ignores the leader's appends, and the leader ignores this member's vote requests
        # (spec/raft.md §3).
        raft.send(Message(MessageType.APPEND_RESPONSE, to=message.from_, term=raft.term))
    elif message.type is MessageType.PRE_VOTE:
        raft.send(
            Message(MessageType.PRE_VOTE_RESPONSE, to=message.from_, term=raft.term, reject=True)
        )
