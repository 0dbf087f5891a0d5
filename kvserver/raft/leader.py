"""Message handlers of leaders (spec/raft.md §6, §7, §8, §9)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from kvserver.raft import codec, replication
from kvserver.raft.errors import DropReason, ProposalDropped
from kvserver.raft.progress import Progress, ProgressState
from kvserver.raft.state import Raft
from kvserver.raft.types import NO_ID, Entry, EntryType, Message, MessageType

# -- proposals


def propose_datas(raft: Raft, datas: Sequence[bytes]) -> None:
    """Append one normal entry for each item of `datas`, and send the entries to the followers.
    Raises `ProposalDropped` during a leadership transfer, or if this leader was removed."""
    _check_accepts_proposals(raft)
    replication.append_datas(raft, datas, EntryType.NORMAL)
    replication.broadcast_append(raft)


def handle_propose(raft: Raft, message: Message) -> None:
    """Append and send proposed entries of any type, local or forwarded. Raises `ProposalDropped`
    during a leadership transfer, or if this leader was removed."""
    entries = message.entries
    _check_accepts_proposals(raft)
    first = raft.log.last_index + 1
    accepted = []
    for index, entry in enumerate(entries, first):
        if entry.type is not EntryType.NORMAL:
            if _may_change_configuration(raft, entry):
                raft.pending_conf_index = index
            else:
                # Drop the change. The proposer isn't notified and times out (spec/raft.md §8).
                entry = Entry(0, 0, EntryType.NORMAL, b"")
        accepted.append(entry)
    replication.append_entries(raft, accepted)
    replication.broadcast_append(raft)


def _check_accepts_proposals(raft: Raft) -> None:
    """Raise ProposalDropped if this leader accepts no proposals at the moment."""
    if raft.transferee != NO_ID:
        raise ProposalDropped(DropReason.TRANSFER)
    if raft.id not in raft.tracker.progress:
        raise ProposalDropped(DropReason.REMOVED)


def _may_change_configuration(raft: Raft, entry: Entry) -> bool:
    """Whether the configuration change in `entry` may be appended. The empty change means "leave
    the joint configuration". It is the only change allowed in a joint configuration, and isn't
    allowed otherwise.

    No other change may be in progress. If A, B and C added D and E at once, A and B would be a
    majority of the old voters, and C, D and E a majority of the new voters. Each group could elect
    a leader (thesis §4.1)."""
    if raft.pending_conf_index > raft.log.applied:
        return False
    leaves_joint = not codec.decode_conf_change(entry).as_v2().changes
    return leaves_joint == raft.configuration.is_joint


# -- responses of followers


def _with_progress(
    handler: Callable[[Raft, Message, Progress], None],
) -> Callable[[Raft, Message], None]:
    """Wrap a handler so that it gets the `Progress` of `message.from_`. Messages of members outside
    the configuration are ignored."""

    def handle(raft: Raft, message: Message) -> None:
        progress = raft.tracker.progress.get(message.from_)
        if progress is not None:
            handler(raft, message, progress)

    return handle


def _handle_append_response(raft: Raft, message: Message, progress: Progress) -> None:
    progress.recent_active = True
    if message.reject:
        _handle_rejection(raft, message, progress)
        return
    if message.index > raft.log.last_index:
        # The follower has committed entries that this log lacks, so the logs have diverged. Send
        # an append whose previous entry has an impossible term. A Keydeck follower then stops and
        # reports the divergence; etcd only rejects the append (spec/raft.md §5).
        to = message.from_
        term = raft.term
        raft.send(Message(MessageType.APPEND, to, raft.id, term, term + 1, message.index))
        return
    has_advanced = progress.record_match(message.index)
    confirms_probe = progress.state is ProgressState.PROBE and progress.match == message.index
    if not has_advanced and not confirms_probe:
        return
    if progress.state is ProgressState.PROBE:
        progress.become_replicate()
    elif progress.state is ProgressState.REPLICATE:
        progress.inflights.free_up_to(message.index)
    elif progress.match + 1 >= raft.log.first_index:
        # The state is SNAPSHOT, but the log has all entries that the follower still lacks. So
        # continue from the log, whether or not the snapshot has arrived (spec/raft.md §6.4).
        progress.become_replicate()
    if progress.match > raft.log.committed:
        replication.maybe_commit_and_broadcast(raft)
    if raft.config.broadcasts_commits and progress.may_lack_commit(raft.log.committed):
        replication.maybe_send_append(raft, message.from_, progress)
    while progress.next <= raft.log.last_index:  # Hot path: usually nothing is left to send.
        if not replication.maybe_send_append(raft, message.from_, progress, sends_empty=False):
            break
    if message.from_ == raft.transferee and progress.match == raft.log.last_index:
        _send_timeout_now(raft, message.from_)


def _handle_rejection(raft: Raft, message: Message, progress: Progress) -> None:
    hint = message.reject_hint
    if message.log_term > 0:
        hint = raft.log.last_index_with_term_up_to(hint, message.log_term)
    if progress.maybe_step_back(message.index, hint):
        if progress.state is ProgressState.REPLICATE:
            progress.become_probe()
        replication.maybe_send_append(raft, message.from_, progress)


def _handle_heartbeat_response(raft: Raft, message: Message, progress: Progress) -> None:
    """Handle a follower's heartbeat response: confirm pending reads, and resume sending entries to
    the follower. So a lost append is repeated within one heartbeat interval (spec/raft.md §6.3)."""
    progress.recent_active = True
    progress.resume()
    if message.context:
        raft.read_only.record_echo(message.from_, message.context)
        replication.confirm_reads(raft)
    if progress.match < raft.log.last_index or progress.state is ProgressState.PROBE:
        replication.maybe_send_append(raft, message.from_, progress)


def _handle_unreachable(raft: Raft, message: Message, progress: Progress) -> None:
    if progress.state is ProgressState.REPLICATE:
        progress.become_probe()


def _handle_snapshot_status(raft: Raft, message: Message, progress: Progress) -> None:
    if progress.state is ProgressState.SNAPSHOT:
        progress.record_snapshot_result(is_success=not message.reject)


# -- reads and transfers


def handle_read_index(raft: Raft, message: Message) -> None:
    if len(message.entries) == 1:
        replication.request_read(raft, message.from_, message.entries[0].data, message.log_term)


def _handle_transfer_leader(raft: Raft, message: Message, progress: Progress) -> None:
    start_transfer(raft, message.from_)


def start_transfer(raft: Raft, transferee: int) -> None:
    """Start transferring leadership to a member of the configuration (thesis §3.10)."""
    progress = raft.tracker.progress[transferee]
    if progress.is_learner or transferee in (raft.id, raft.transferee):
        return
    raft.transferee = transferee
    # The transfer must be over within an election timeout.
    raft.election_elapsed = 0
    if progress.match == raft.log.last_index:
        _send_timeout_now(raft, transferee)
    else:
        replication.maybe_send_append(raft, transferee, progress)


def _send_timeout_now(raft: Raft, to: int) -> None:
    raft.send(Message(MessageType.TIMEOUT_NOW, to=to, from_=raft.id, term=raft.term))


HANDLERS: Final[Mapping[MessageType, Callable[[Raft, Message], None]]] = {
    MessageType.PROPOSE: handle_propose,
    MessageType.READ_INDEX: handle_read_index,
    MessageType.APPEND_RESPONSE: _with_progress(_handle_append_response),
    MessageType.HEARTBEAT_RESPONSE: _with_progress(_handle_heartbeat_response),
    MessageType.UNREACHABLE: _with_progress(_handle_unreachable),
    MessageType.SNAPSHOT_STATUS: _with_progress(_handle_snapshot_status),
    MessageType.TRANSFER_LEADER: _with_progress(_handle_transfer_leader),
}
