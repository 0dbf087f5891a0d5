"""Sends the leader's commit index to the followers (spec/raft.md §6, thesis §3.5).

The commit index is sent with entries, with heartbeats, or in an append without entries.

With up to three voters there is a shortcut, which etcd doesn't have. The leader sends an "early
commit hint": the last index that it has synced to disk. Once a follower has synced the same
entries, it knows that two voters have them. Two voters are a majority, so the follower commits the
entries and answers its client, without another round trip to the leader. Every later leader needs
the vote of one of these two members, so it has the entries too (spec/raft.md §6.6)."""

from __future__ import annotations

from kvserver.raft import replication
from kvserver.raft.progress import ProgressState
from kvserver.raft.quorum import INFINITE_INDEX
from kvserver.raft.state import Raft
from kvserver.raft.types import EARLY_COMMIT, Message, MessageType, Role


def min_sent_commit(raft: Raft) -> int:
    """Return the highest commit index that this leader has sent to all followers. Followers to
    which replication is paused are ignored."""
    committed = raft.log.committed
    sent_commits = [
        progress.sent_commit
        for member, progress in raft.tracker.progress.items()
        if member != raft.id and not progress.is_paused and progress.may_lack_commit(committed)
    ]
    return min(sent_commits, default=committed)


def broadcast(raft: Raft, if_below: int = INFINITE_INDEX) -> None:
    """Send the commit index to the followers that might not know it. With `if_below`, send it only
    to followers whose last known commit index is below that number."""
    index = min(if_below, raft.log.committed)
    for member, progress in raft.tracker.progress.items():
        if member != raft.id and progress.may_lack_commit(index):
            replication.maybe_send_append(raft, member, progress)


def send(raft: Raft, member: int) -> None:
    """Send the commit index to one follower, unless the follower already knows the index or can
    infer it from the leader's last synced index (`early_commit_hint`)."""
    progress = raft.tracker.progress.get(member)
    if progress is not None and member != raft.id and progress.may_lack_commit(raft.log.committed):
        replication.maybe_send_append(raft, member, progress)


def early_commit_hint(raft: Raft, to: int) -> Message | None:
    """Build a message that tells follower `to` the last index that the leader has synced to disk.
    Return None if the message would be unsafe or contain nothing new (spec/raft.md §6.6).

    The follower can commit the entries up to that index once it has synced them too. So this
    function also records the index as sent, and later reads on the leader wait until that index is
    applied."""
    log = raft.log
    index = log.persisted
    configuration = raft.configuration
    voters = configuration.voters
    progress = raft.tracker.progress.get(to)
    if progress is None or progress.state is not ProgressState.REPLICATE or progress.is_flow_paused:
        return None
    is_new = index > max(log.committed, progress.sent_commit)
    is_entry_sent = index < progress.next
    if not is_new or not is_entry_sent:
        return None
    # The leader and the follower must be a majority. Of five voters, for example, the other three
    # could elect a leader that overwrites the entries, after a client has got its response.
    if len(voters) > 3 or configuration.voters_outgoing:
        return None
    # For the same reason, the copy of a learner or of a removed leader doesn't count.
    if to not in voters or raft.id not in voters:
        return None
    # While a configuration change isn't applied, `voters` may be out of date. A new leader also
    # waits here until it has applied all entries of earlier terms. Otherwise the follower could
    # commit an entry of an earlier term without an entry of the current term. Such an entry may
    # still be overwritten (see `replication.maybe_commit`).
    if raft.pending_conf_index > log.applied or log.term(index) != raft.term:
        return None
    kind = MessageType.APPEND
    committed = log.committed
    progress.record_sent_commit(index)
    raft.early_commit_index = max(raft.early_commit_index, index)
    return Message(
        kind, to, raft.id, raft.term, raft.term, index, commit=committed, context=EARLY_COMMIT
    )


def accept_early_commit_hint(raft: Raft) -> None:
    """On a follower, commit the entries that both the leader and this member have synced.

    The leader's term must be synced too, because a crash during a write can keep the entries and
    lose the term. If the member committed those entries and crashed again, it would restart in the
    old term. A delayed append from the old leader could then replace committed entries
    (spec/raft.md §6.6)."""
    if raft.persisted_term == raft.term:
        log = raft.log
        log.commit_to(min(raft.early_commit_index, log.persisted))


def observable_commit_index(raft: Raft) -> int:
    """On the leader, return the highest log index that any member might have committed. A follower
    can commit entries before the leader does (`early_commit_hint`). On other members, return their
    own commit index."""
    if raft.role is Role.LEADER:
        return max(raft.log.committed, raft.early_commit_index)
    return raft.log.committed
