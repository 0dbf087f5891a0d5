"""Elects a leader: runs the election and heartbeat timers, campaigns when the election timer
expires, and answers other members' requests for votes (spec/raft.md §5, thesis §3.4, §4.2.3,
§9.6)."""

from __future__ import annotations

from kvserver.raft import leader, replication
from kvserver.raft.quorum import VoteResult
from kvserver.raft.state import Raft
from kvserver.raft.types import CAMPAIGN_TRANSFER, NO_ID, EntryType, Message, MessageType, Role


def tick(raft: Raft) -> None:
    """Advance the election and heartbeat timers by one tick."""
    raft.election_elapsed += 1
    if raft.role is Role.LEADER:
        _tick_leader(raft)
    elif raft.election_elapsed >= raft.election_timeout and raft.is_promotable:
        raft.election_elapsed = 0
        hup(raft)


def _tick_leader(raft: Raft) -> None:
    raft.heartbeat_elapsed += 1
    if raft.election_elapsed >= raft.config.election_ticks:
        raft.election_elapsed = 0
        # A leader that is cut off from the majority steps down. Otherwise it would keep accepting
        # proposals that it can never commit.
        if raft.config.check_quorum and not raft.tracker.take_quorum_active(raft.id):
            raft.become_follower(raft.term, NO_ID)
            return
        raft.transferee = NO_ID  # an unfinished leader transfer has timed out
    if raft.heartbeat_elapsed >= raft.config.heartbeat_ticks:
        raft.heartbeat_elapsed = 0
        replication.broadcast_heartbeat(raft)
        if replication.must_hand_over(raft):
            (other,) = set(raft.configuration.voters) - {raft.id}
            leader.start_transfer(raft, other)


# -- campaigns


def hup(raft: Raft, is_transfer: bool = False) -> None:
    """Start an election if this member is eligible. With `is_transfer`, the leader has requested
    the election, so the pre-vote is skipped. The name comes from etcd's `MsgHup`."""
    if raft.role is Role.LEADER or not raft.is_promotable:
        return
    # With unapplied configuration changes, this member would count the votes of an old set of
    # voters. The old voters could elect this member while the current voters elect a second leader.
    if raft.log.has_unapplied_conf_change():
        return
    if raft.config.pre_vote and not is_transfer:
        _pre_campaign(raft)
    else:
        _campaign(raft, is_transfer)


def _pre_campaign(raft: Raft) -> None:
    """Ask the voters whether they would elect this member, without starting a new term.

    Without this step, a disconnected member would raise its term at every timeout. When it
    reconnects, that term would force a healthy leader to step down (thesis §9.6)."""
    raft.become_pre_candidate()
    # A pre-vote needs no disk write, so this member's pre-vote counts immediately.
    if raft.tracker.record_vote(raft.id, True) is VoteResult.WON:
        _campaign(raft, is_transfer=False)
    else:
        _request_votes(raft, MessageType.PRE_VOTE, raft.term + 1, b"")


def _campaign(raft: Raft, is_transfer: bool) -> None:
    """Become a candidate and request votes. The candidate's own vote only counts once it is on disk
    (`vote_persisted`)."""
    raft.become_candidate()
    context = CAMPAIGN_TRANSFER if is_transfer else b""
    _request_votes(raft, MessageType.VOTE, raft.term, context)


def _request_votes(raft: Raft, kind: MessageType, term: int, context: bytes) -> None:
    log = raft.log
    for voter in sorted(raft.configuration.all_voters):
        if voter != raft.id:
            raft.send(
                Message(
                    kind,
                    to=voter,
                    term=term,
                    log_term=log.last_term,
                    index=log.last_index,
                    context=context,
                )
            )


def vote_persisted(raft: Raft) -> None:
    """Count a candidate's vote for itself if its term and vote are now on disk."""
    if (
        raft.role is Role.CANDIDATE
        and raft.persisted_term == raft.term
        and raft.persisted_vote == raft.id
    ):
        count_vote(raft, raft.id, True)


def count_vote(raft: Raft, voter: int, granted: bool) -> None:
    """Count a vote in the current campaign, and change the role if that decides the election."""
    result = raft.tracker.record_vote(voter, granted)
    if result is VoteResult.LOST:
        raft.become_follower(raft.term, NO_ID)
    elif result is VoteResult.WON:
        if raft.role is Role.PRE_CANDIDATE:
            _campaign(raft, is_transfer=False)
        else:
            _start_term(raft)


def _start_term(raft: Raft) -> None:
    """Become the leader and append an empty entry. Entries of older terms can only be committed
    together with an entry of the current term. Without the empty entry, the older entries and all
    linearizable reads would wait until a client writes."""
    raft.become_leader()
    replication.append_datas(raft, [b""], EntryType.NORMAL)
    replication.broadcast_append(raft)


# -- votes


def handle_vote_request(raft: Raft, message: Message) -> None:
    """Answer a request for a vote or pre-vote. The vote goes to the first candidate in a term whose
    log is at least as up to date as this member's log. Granting a pre-vote doesn't restrict later
    votes.

    A learner votes too, because it may have been promoted without knowing it. Suppose that the
    voters A and B promote the learner C, and A fails before C receives that entry. B now needs two
    of three votes. If C refused, no leader could be elected, and only a leader can send C its
    promotion. The vote of a real learner does no harm, because a candidate counts only the voters
    of its own configuration (spec/raft.md §5)."""
    is_pre_vote = message.type is MessageType.PRE_VOTE
    may_vote = (
        raft.vote == message.from_
        or (raft.vote == NO_ID and raft.leader == NO_ID)
        or (is_pre_vote and message.term > raft.term)
    )
    has_lost_entries = (
        not raft.may_lack_lost_entries(message.log_term)
        or message.from_ == raft.config.only_other_voter
    )
    granted = (
        may_vote and raft.log.is_up_to_date(message.index, message.log_term) and has_lost_entries
    )
    raft.send(
        Message(
            MessageType.PRE_VOTE_RESPONSE if is_pre_vote else MessageType.VOTE_RESPONSE,
            to=message.from_,
            # A grant contains the requested term, a rejection the voter's current term.
            term=message.term if granted else raft.term,
            reject=not granted,
        )
    )
    if granted and not is_pre_vote:
        raft.election_elapsed = 0
        raft.vote = message.from_
