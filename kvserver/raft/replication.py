"""Sends a leader's entries and heartbeats to the followers, decides when entries are committed, and
answers read index requests (spec/raft.md §6, thesis §3.5-§3.6)."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count, repeat

from kvserver.raft.codec import decode_conf_change
from kvserver.raft.progress import Progress, ProgressState
from kvserver.raft.quorum import VoteResult, joint_vote
from kvserver.raft.state import Raft
from kvserver.raft.types import (
    NO_ID,
    ConfChangeType,
    Entry,
    EntryType,
    Message,
    MessageType,
    ReadState,
    entries_bytes,
)

# -- the leader's own log


def append_datas(raft: Raft, datas: Sequence[bytes], kind: EntryType) -> None:
    """Append one entry for each item of `datas`, with consecutive indexes and the current term.

    For speed, the entries are built with `map` and `zip` instead of a Python loop."""
    rows = zip(count(raft.log.last_index + 1), repeat(raft.term), repeat(kind), datas)
    raft.log.append(list(map(tuple.__new__, repeat(Entry), rows)))


def append_entries(raft: Raft, entries: Sequence[Entry]) -> None:
    """Append entries of any type, with consecutive indexes and the current term."""
    first = raft.log.last_index + 1
    term = raft.term
    raft.log.append(
        [Entry(index, term, entry.type, entry.data) for index, entry in enumerate(entries, first)]
    )


def entries_persisted(raft: Raft) -> None:
    """Update the leader's own match index after a disk write, and commit if possible."""
    local = raft.tracker.progress.get(raft.id)
    if local is not None and local.record_match(raft.log.persisted):
        maybe_commit_and_broadcast(raft)


def has_committed_in_term(raft: Raft) -> bool:
    """Whether this leader has committed an entry in its current term. Only then is its commit index
    known to be up to date. Before that, a read could miss a write that the previous leader has
    committed (thesis §6.4)."""
    return raft.log.term(raft.log.committed) == raft.term


def maybe_commit(raft: Raft) -> bool:
    """Commit the entries that a majority has, if the last of them is of the current term. Return
    whether the commit index has advanced. The first commit of a term releases the reads that waited
    for it.

    A majority isn't enough for an entry of an earlier term. A member that lacks the entry, but
    whose log ends in a later term, could still win an election and overwrite it (thesis §3.6.2)."""
    log = raft.log
    index = raft.tracker.committed_index()
    if index <= log.committed or log.term(index) != raft.term:
        return False
    if raft.pending_conf_index > log.committed and must_hand_over(raft):
        return False
    has_postponed_reads = bool(raft.read_only.postponed)
    log.commit_to(index)
    if has_postponed_reads:
        release_postponed_reads(raft)
    return True


def removed_of_two_voters(raft: Raft, after: int, last: int) -> int:
    """In a cluster with exactly two voters, search the leader's log for the removal of a voter, and
    return that voter's ID. The search covers the indexes from `after + 1` to `last`. Return `NO_ID`
    if there is no such removal, or if the cluster has another number of voters.

    This change needs care, because the removed member stops once it learns of the commit. If the
    remaining voter missed the commit, or lost it in a crash, it would still count two voters, and
    wait for ever for the stopped member's vote. So the remaining voter must commit the change
    itself (`must_hand_over`), and sync the commit index before it sends or applies anything
    (`Ready.saves_commit_first`, spec/raft.md §10)."""
    voters = raft.configuration.voters
    last = min(last, raft.pending_conf_index)
    if len(voters) != 2 or after >= last:
        return NO_ID
    for entry in raft.log.storage.slice(after + 1, last):
        if entry.type is EntryType.NORMAL:
            continue
        for change in decode_conf_change(entry).as_v2().changes:
            if change.type is ConfChangeType.REMOVE_NODE and change.node_id in voters:
                return change.node_id
    return NO_ID


def must_hand_over(raft: Raft) -> bool:
    """Whether this leader must transfer the leadership to the only other voter, instead of
    committing its own removal. See `removed_of_two_voters` for the reason."""
    return removed_of_two_voters(raft, raft.log.committed, raft.log.last_index) == raft.id


def maybe_commit_and_broadcast(raft: Raft) -> None:
    """Commit the entries that a majority has stored. If `Config.broadcasts_commits` is set, send
    the new commit index to the followers."""
    if maybe_commit(raft) and raft.config.broadcasts_commits:
        broadcast_append(raft)


# -- appends and snapshots


def broadcast_append(raft: Raft) -> None:
    """Send an append message to every follower whose replication isn't paused. A follower that has
    all entries gets only the commit index."""
    if raft.tracker.sole_voter == raft.id and len(raft.tracker.progress) == 1:
        return
    for member, progress in raft.tracker.progress.items():
        if member != raft.id:
            maybe_send_append(raft, member, progress)


def maybe_send_append(raft: Raft, to: int, progress: Progress, *, sends_empty: bool = True) -> bool:
    """Send member `to` the entries that it lacks, unless replication to it is paused. Return
    whether a message was sent.

    With `sends_empty`, a message with the commit index is sent even if there are no entries."""
    # Hot path: this runs for every member whenever entries are proposed.
    if progress.is_flow_paused or progress.state is ProgressState.SNAPSHOT:
        return False
    log = raft.log
    first = progress.next
    prev_term = log.storage.term(first - 1)
    if prev_term is None or first <= log.storage.offset:
        return _maybe_send_snapshot(raft, to, progress)
    entries: tuple[Entry, ...] = ()
    if first <= log.last_index and progress.may_carry_entries:
        entries = tuple(log.entries_from(first, raft.config.append_bytes_max))
    if not entries and not sends_empty:
        return False
    committed = log.committed
    kind = MessageType.APPEND
    raft.send(Message(kind, to, raft.id, raft.term, prev_term, first - 1, entries, committed))
    progress.record_sent_append(len(entries), committed, entries_bytes(entries))
    return True


def _maybe_send_snapshot(raft: Raft, to: int, progress: Progress) -> bool:
    """Send a snapshot to a member that needs compacted entries, if it was recently active."""
    if not progress.recent_active:
        return False
    snapshot = raft.log.storage.snapshot
    raft.send(Message(MessageType.SNAPSHOT, to, raft.id, raft.term, snapshot=snapshot))
    progress.become_snapshot(snapshot.index)
    return True


# -- heartbeats and reads


def broadcast_heartbeat(raft: Raft) -> None:
    """Send heartbeats to all members. They prevent elections and confirm pending reads.

    A member accepts the commit index of a heartbeat without comparing logs, so the leader sends at
    most the index that the member has acknowledged. With a higher index, the member could commit an
    old leader's entries that have yet to be replaced (spec/raft.md §13.4)."""
    context = raft.read_only.heartbeat_context
    committed = raft.log.committed
    for member, progress in raft.tracker.progress.items():
        if member != raft.id:
            commit = min(progress.match, committed)
            raft.send(
                Message(
                    MessageType.HEARTBEAT,
                    member,
                    raft.id,
                    raft.term,
                    commit=commit,
                    context=context,
                )
            )
            progress.record_sent_commit(commit)


def request_read(raft: Raft, from_: int, context: bytes, sender_term: int = 0) -> None:
    """Start a read index request of member `from_` on the leader. `context` identifies the request,
    and is returned with the response. `sender_term` is the term that member `from_` had after its
    read began, or 0 if unknown.

    The request waits for the first commit of the term. Then a majority must confirm the leadership,
    normally by answering heartbeats. Otherwise a leader that was replaced without noticing would
    return an index that misses the new leader's writes.

    With up to three voters there is a shortcut, which etcd doesn't have. If `sender_term` is the
    leader's term, both members were still in this term after the read began. If both are voters,
    they are a majority, so no later leader was elected before the read, and no heartbeats are
    needed. A request with another term proves nothing: its sender may already have voted for a new
    leader (spec/raft.md §7)."""
    # A follower may commit up to `early_commit_index` before the leader does, and answer a put.
    # A later read that waited only for the leader's commit would miss the put (spec/raft.md §6.6).
    index = max(raft.log.committed, raft.early_commit_index)
    confirming_member = from_ if sender_term == raft.term else raft.id
    if not has_committed_in_term(raft):
        raft.read_only.postponed.append((from_, context))
    elif _is_majority(raft, confirming_member):
        respond_to_read(raft, from_, context, index)
    else:
        raft.read_only.add(from_, context, index)
        broadcast_heartbeat(raft)


def _is_majority(raft: Raft, member: int) -> bool:
    """Whether this leader and `member`, which may be the leader itself, are a majority."""
    votes = {raft.id: True, member: True}
    configuration = raft.configuration
    return joint_vote(configuration.voters, configuration.voters_outgoing, votes) is VoteResult.WON


def release_postponed_reads(raft: Raft) -> None:
    """Start the read index requests that waited for the leader's first commit of the term."""
    postponed = raft.read_only.postponed
    raft.read_only.postponed = []
    for from_, context in postponed:
        request_read(raft, from_, context)


def respond_to_read(raft: Raft, from_: int, context: bytes, index: int) -> None:
    """Send the index of a confirmed read to the requesting member. A local read gets a `ReadState`
    instead."""
    if from_ == raft.id:
        raft.read_states.append(ReadState(index, context))
        return
    entry = Entry(0, 0, EntryType.NORMAL, context)
    raft.send(
        Message(
            MessageType.READ_INDEX_RESPONSE,
            from_,
            raft.id,
            raft.term,
            index=index,
            entries=(entry,),
        )
    )


def confirm_reads(raft: Raft) -> None:
    """Respond to the reads that a majority has confirmed with heartbeat responses."""
    for read in raft.read_only.take_confirmed(raft.configuration, raft.id):
        respond_to_read(raft, read.from_, read.context, read.index)
