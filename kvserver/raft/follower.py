"""Message handlers of followers (spec/raft.md §6.1, §6.4, §7, §8).

A candidate that receives a leader's message becomes a follower and uses the same handlers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from kvserver.raft import commits, confchange, election
from kvserver.raft.errors import (
    DIVERGED,
    AcknowledgedEntriesLost,
    DropReason,
    OutdatedCopy,
    ProposalDropped,
    violation,
)
from kvserver.raft.state import Raft
from kvserver.raft.types import (
    EARLY_COMMIT,
    NO_ID,
    NUMBER_MAX,
    Message,
    MessageType,
    ReadState,
    Snapshot,
)

# -- from the leader


def _record_leader_contact(raft: Raft, message: Message) -> None:
    raft.election_elapsed = 0
    raft.leader = message.from_


def handle_append(raft: Raft, message: Message) -> None:
    """Add the leader's entries to the log, or reject them if the entry before them doesn't match.
    Raises `InvariantViolation` if the leader contradicts a committed entry."""
    # Hot path: `_record_leader_contact` is inlined, which saves 1 us with cold caches.
    raft.election_elapsed = 0
    raft.leader = message.from_
    log = raft.log
    entries = message.entries
    index = message.index
    # Entries must have consecutive indexes. Their terms are at least 1, never decrease, and don't
    # exceed the leader's term.
    term = message.log_term or 1
    for entry in entries:
        index += 1
        if entry.index != index or not term <= entry.term <= message.term:
            # Ignore this malformed append, because the WAL would refuse its entries at the next
            # start.
            return
        term = entry.term
    if message.index < log.committed:
        _check_committed(raft, index, term)
        _acknowledge(raft, message.from_, log.committed)
    elif log.storage.term(message.index) == message.log_term:
        last_new = log.merge(message.index, entries)
        committed = log.committed
        if entries and message.index < message.commit <= NUMBER_MAX:
            # Some of these entries were committed before they arrived: this member is catching up.
            log.last_replayed_index = max(log.last_replayed_index, message.commit)
        if message.commit > committed:
            log.commit_to(min(message.commit, last_new))
        if message.context == EARLY_COMMIT:
            raft.early_commit_index = max(raft.early_commit_index, last_new)
            commits.accept_early_commit_hint(raft)
        elif entries or log.committed == committed:
            # Respond, unless the append had no entries and only advanced the commit index
            # (spec/raft.md §6.1).
            _acknowledge(raft, message.from_, last_new)
    elif message.index == log.committed and log.committed > 0 and message.log_term:
        # The leader has a different entry at this member's commit index.
        raise _diverged(message.index)
    else:
        _reject(raft, message)


def _check_committed(raft: Raft, index: int, term: int) -> None:
    """Raise `InvariantViolation` if this member has committed `index`, and the leader's entry there
    has a later term.

    Raft alone never causes this. It happens if a majority of the members is restarted from earlier
    copies of their data, and writes new entries at indexes that were already used. Without the
    check, this member would continue with different data, or a snapshot would overwrite the only
    copy of the committed writes (spec/raft.md §5)."""
    log = raft.log
    if index > log.committed:
        return
    # The term of a compacted entry is unknown, but is at most that of the last committed entry.
    own_term = log.term(index) or log.term(log.committed)
    if own_term and term > own_term:
        raise _diverged(index)


def _diverged(index: int) -> Exception:
    """Return the error for logs that differ at the committed entry `index`. The error doesn't start
    a repair, which could discard the only copy of that entry."""
    question = "Were data directories replaced by earlier copies?"
    return violation("%s at the committed entry %d. %s", DIVERGED, index, question)


def _acknowledge(raft: Raft, to: int, index: int) -> None:
    raft.send(Message(MessageType.APPEND_RESPONSE, to, raft.id, raft.term, 0, index))


def _reject(raft: Raft, message: Message) -> None:
    """Reject an append that doesn't match this log. The response contains the last index at which
    the two logs may agree."""
    log = raft.log
    hint = log.last_index_with_term_up_to(min(message.index, log.last_index), message.log_term)
    raft.send(
        Message(
            MessageType.APPEND_RESPONSE,
            to=message.from_,
            from_=raft.id,
            term=raft.term,
            index=message.index,
            reject=True,
            reject_hint=hint,
            log_term=log.term(hint) or 0,
        )
    )


def handle_heartbeat(raft: Raft, message: Message) -> None:
    """Accept the leader's commit index and respond.

    The leader only sends an index that this member has acknowledged. If the log ends before that
    index, the disk has lost entries: raises `AcknowledgedEntriesLost` or `OutdatedCopy`, or another
    `InvariantViolation` if the log is empty."""
    _record_leader_contact(raft, message)
    commit = message.commit
    last = raft.log.last_index
    if commit > last > 0:
        # A repair takes this member's last term from its disk, so it needs the current term there.
        error = AcknowledgedEntriesLost if raft.persisted_term == raft.term else OutdatedCopy
        raise error(
            f"raft: asked to commit {commit} but the log ends at {last}: it has lost entries"
        )
    raft.log.commit_to(commit)
    raft.send(
        Message(
            MessageType.HEARTBEAT_RESPONSE,
            to=message.from_,
            from_=raft.id,
            term=raft.term,
            context=message.context,
        )
    )


def handle_snapshot(raft: Raft, message: Message) -> None:
    """Restore the leader's snapshot if needed, and respond. Raises `InvariantViolation` if the
    snapshot contradicts a committed entry."""
    _record_leader_contact(raft, message)
    snapshot = message.snapshot
    if snapshot is not None and _restore(raft, snapshot):
        _acknowledge(raft, message.from_, raft.log.last_index)
    else:
        _acknowledge(raft, message.from_, raft.log.committed)


def _restore(raft: Raft, snapshot: Snapshot) -> bool:
    """Replace the log with the leader's snapshot if needed. Return whether the log was replaced.

    Raises `InvariantViolation` if the logs have diverged, for example if a term starts at another
    index in the snapshot than in this member's committed entries."""
    log = raft.log
    own_starts = dict(log.storage.term_starts(log.committed))
    for term, index in snapshot.term_starts:
        _check_committed(raft, index, term)
        if own_starts.get(term, index) != index:
            raise _diverged(min(index, own_starts[term]))
    if not log.committed < snapshot.index <= NUMBER_MAX:
        return False
    state = snapshot.conf_state
    members = (*state.voters, *state.learners, *state.voters_outgoing)
    if raft.id not in members:
        return False
    if log.matches(snapshot.index, snapshot.term):
        log.commit_to(snapshot.index)
        return False
    # Malformed snapshots are ignored: the member couldn't start again after recording them.
    if not (log.term(log.committed) or 0) <= snapshot.term <= raft.term:
        return False
    log.restore(snapshot)
    raft.tracker.adopt(confchange.restore(state), log.last_index)
    return True


def handle_timeout_now(raft: Raft, message: Message) -> None:
    """Campaign immediately, because the leader is transferring leadership to this member
    (thesis §3.10)."""
    election.hup(raft, is_transfer=True)


# -- proposals and reads, forwarded to the leader


def handle_propose(raft: Raft, message: Message) -> None:
    """Forward a proposal to the leader. Raises `ProposalDropped` if no leader is known."""
    if raft.leader == NO_ID:
        raise ProposalDropped(DropReason.NO_LEADER)
    raft.send(message._replace(to=raft.leader, term=0))


def handle_read_index(raft: Raft, message: Message) -> None:
    """Forward a read index request to the leader, or drop it if there is no leader."""
    if raft.leader != NO_ID:
        raft.send(message._replace(to=raft.leader, term=0))


def handle_read_index_response(raft: Raft, message: Message) -> None:
    if len(message.entries) == 1:
        raft.read_states.append(ReadState(message.index, message.entries[0].data))


HANDLERS: Final[Mapping[MessageType, Callable[[Raft, Message], None]]] = {
    MessageType.APPEND: handle_append,
    MessageType.HEARTBEAT: handle_heartbeat,
    MessageType.SNAPSHOT: handle_snapshot,
    MessageType.TIMEOUT_NOW: handle_timeout_now,
    MessageType.PROPOSE: handle_propose,
    MessageType.READ_INDEX: handle_read_index,
    MessageType.READ_INDEX_RESPONSE: handle_read_index_response,
}
