"""`RawNode`, the public interface of the raft package. Raft does no I/O, so the caller (the owner)
repeats these steps:

1. Give raft its input, with `step`, `tick`, `propose` and so on.
2. If `has_ready()` is true, call `ready()`. The resulting `Ready` lists what to write, send and
   apply.
3. Do that work in the order that `plan.plan_ready` returns.
4. Report finished work with `persisted(number)` and `applied(index)`.

`ready()` may be called again before earlier writes are done.

The invariants of invariants.py are checked on every Ready, also in production.

Used only on the event loop. Nothing here blocks, waits, or reads a clock."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvserver.raft import (
    codec,
    commits,
    election,
    invariants,
    leader,
    reconfigure,
    replication,
    status,
)
from kvserver.raft.config import Config
from kvserver.raft.quorum import INFINITE_INDEX
from kvserver.raft.ready import Ready
from kvserver.raft.state import Raft
from kvserver.raft.step import step
from kvserver.raft.storage import MemoryStorage
from kvserver.raft.types import (
    SUPPORTS_EARLY_COMMIT,
    ConfChange,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MessageType,
    Role,
)

_LOCAL_TYPES: Final = frozenset(
    {
        MessageType.HUP,
        MessageType.BEAT,
        MessageType.UNREACHABLE,
        MessageType.SNAPSHOT_STATUS,
        MessageType.CHECK_QUORUM,
        MessageType.TRANSFER_LEADER,
        MessageType.STORAGE_APPEND,
        MessageType.STORAGE_APPEND_RESPONSE,
        MessageType.STORAGE_APPLY,
        MessageType.STORAGE_APPLY_RESPONSE,
        MessageType.FORGET_LEADER,
    }
)
"""Message types that are dropped if they come from the network (spec/raft-wire.md §1)."""
_WITHOUT_TERM: Final = frozenset({MessageType.PROPOSE, MessageType.READ_INDEX})
_RESPONSES: Final = frozenset(
    {
        MessageType.APPEND_RESPONSE,
        MessageType.VOTE_RESPONSE,
        MessageType.PRE_VOTE_RESPONSE,
        MessageType.HEARTBEAT_RESPONSE,
        MessageType.READ_INDEX_RESPONSE,
    }
)
"""Response types, which are ignored if the sender isn't a member (spec/raft.md §3)."""


class RawNode:
    """One raft member. It starts from the state in `storage`; `applied` is the index that the state
    machine has reached."""

    __slots__ = ("_hard_state", "_raft", "_ready_number", "_soft_state")

    def __init__(self, config: Config, storage: MemoryStorage, applied: int = 0) -> None:
        self._raft = Raft(config, storage, applied)
        self._hard_state = self._raft.hard_state
        self._soft_state = self._raft.soft_state
        self._ready_number = 0

    # -- views

    @property
    def id(self) -> int:
        return self._raft.id

    @property
    def term(self) -> int:
        return self._raft.term

    @property
    def role(self) -> Role:
        return self._raft.role

    @property
    def is_leader(self) -> bool:
        return self._raft.role is Role.LEADER

    @property
    def leader(self) -> int:
        """The leader's ID as far as known, or 0."""
        return self._raft.leader

    @property
    def is_repairing(self) -> bool:
        """Whether this member has discarded its log to repair itself, and hasn't yet applied an
        entry of a later term. Until then, it doesn't campaign."""
        return self._raft.is_repairing

    @property
    def last_replayed_index(self) -> int:
        """The index of the last entry that this member replays, because other members may have
        applied it long ago. An entry is replayed if it was in the log when this member started, or
        was already committed when it arrived."""
        return self._raft.log.last_replayed_index

    @property
    def committed(self) -> int:
        return self._raft.log.committed

    @property
    def applied_index(self) -> int:
        return self._raft.log.applied

    @property
    def last_index(self) -> int:
        return self._raft.log.last_index

    @property
    def conf_state(self) -> ConfState:
        return self._raft.configuration.conf_state()

    @property
    def has_pending_conf_change(self) -> bool:
        """Whether this leader's log has a configuration change that it hasn't applied yet."""
        return self._raft.pending_conf_index > self._raft.log.applied

    @property
    def storage(self) -> MemoryStorage:
        return self._raft.log.storage

    def term_at(self, index: int) -> int | None:
        """Term of the entry at `index`; None if it is compacted or not there yet."""
        return self._raft.log.term(index)

    def status(self) -> status.Status:
        return status.status_of(self._raft)

    # -- inputs

    def tick(self) -> None:
        """Advance the member's timers by one tick, which is one heartbeat interval."""
        election.tick(self._raft)

    def step(self, message: Message) -> None:
        """Process a raft message from another member.

        Raises ProposalDropped for a forwarded proposal that can't be processed. The sender isn't
        informed, so the caller may retry the proposal once there is a leader."""
        kind = message.type
        if kind in _LOCAL_TYPES or (message.term == 0 and kind not in _WITHOUT_TERM):
            return
        if kind in _RESPONSES and message.from_ not in self._raft.tracker.progress:
            return
        step(self._raft, message)

    def campaign(self) -> None:
        """Try to become leader now, without waiting for the election timeout."""
        election.hup(self._raft)

    def propose(self, datas: Sequence[bytes]) -> None:
        """Propose one normal log entry for each item of `datas`, in order. Raises ProposalDropped
        if raft doesn't accept the entries."""
        raft = self._raft
        if raft.role is Role.LEADER:
            leader.propose_datas(raft, datas)
        else:
            entries = tuple([Entry(0, 0, EntryType.NORMAL, data) for data in datas])
            context = SUPPORTS_EARLY_COMMIT if raft.config.supports_early_commit else b""
            kind = MessageType.PROPOSE
            step(raft, Message(kind, from_=raft.id, entries=entries, context=context))

    def propose_conf_change(self, change: ConfChange | ConfChangeV2) -> None:
        """Propose a configuration change. If an earlier change is still pending, the leader appends
        an empty entry instead of the new change. Raises `ProposalDropped` if no leader is known, or
        if this leader is transferring its leadership or was removed."""
        kind = codec.conf_change_entry_type(change)
        entry = Entry(0, 0, kind, codec.encode_conf_change(change))
        raft = self._raft
        step(raft, Message(MessageType.PROPOSE, from_=raft.id, entries=(entry,)))

    def apply_conf_change(self, change: ConfChange | ConfChangeV2) -> ConfState:
        """Put a committed configuration change into effect, and return the new configuration.

        To reject the change, the caller passes it with `node_id` 0, which changes nothing."""
        reconfigure.apply_conf_change(self._raft, change.as_v2())
        return self.conf_state

    def read_index(self, context: bytes) -> None:
        """Request the index that a linearizable read must wait for. The result appears in
        `Ready.read_states`.

        `context` identifies the request and must be unique in the cluster. No result comes if a
        message is lost or the leader changes. The caller should then retry with a new `context`
        (spec/raft.md §7)."""
        raft = self._raft
        entry = Entry(0, 0, EntryType.NORMAL, context)
        # The leader can answer sooner if it knows this member's term (`replication.request_read`).
        # etcd requires `term` to be 0 here, so the term goes into `log_term`, which etcd ignores.
        kind = MessageType.READ_INDEX
        step(raft, Message(kind, from_=raft.id, log_term=raft.term, entries=(entry,)))

    def is_read_index_applied(self) -> bool:
        """Whether a linearizable read may be served right now, without calling `read_index`.

        This is only possible if this member is the only voter, and has applied all committed
        entries. An unapplied entry could be a learner's promotion. The promoted member might then
        already have returned newer data to a client than this member has applied (spec/raft.md
        §7)."""
        raft = self._raft
        return (
            raft.tracker.sole_voter == raft.id
            and raft.role is Role.LEADER
            and raft.log.applied == raft.log.committed
            and replication.has_committed_in_term(raft)
            and not self.has_ready()  # the result would wait for the pending Ready
        )

    def transfer_leader(self, transferee: int) -> None:
        """Transfer the leadership to a voter. Nothing happens if this member isn't the leader."""
        step(self._raft, Message(MessageType.TRANSFER_LEADER, from_=transferee))

    def report_unreachable(self, member: int) -> None:
        """Report that the transport has dropped a message to `member`."""
        step(self._raft, Message(MessageType.UNREACHABLE, from_=member))

    def report_snapshot(self, member: int, is_success: bool) -> None:
        """Report the result of sending a snapshot; must be called once for each SNAPSHOT
        message."""
        step(
            self._raft,
            Message(MessageType.SNAPSHOT_STATUS, from_=member, reject=not is_success),
        )

    @property
    def persisted_index(self) -> int:
        """Return the index of the last log entry that is on the local disk."""
        return self._raft.log.persisted

    # -- sending the commit index

    @property
    def is_alone(self) -> bool:
        """Whether there is no other member, not even a learner."""
        return len(self._raft.tracker.progress) == 1

    def min_known_commit(self) -> int:
        """Return the minimum of the commit indexes that this leader has sent to its followers.
        Followers to which replication is paused are ignored."""
        return commits.min_sent_commit(self._raft)

    def broadcast_commit(self, if_below: int = INFINITE_INDEX) -> None:
        """Send the commit index to the followers that might not know it. With `if_below`, send it
        only to followers whose last known commit index is below that number."""
        if self._raft.role is Role.LEADER:
            commits.broadcast(self._raft, if_below)

    def send_commit(self, member: int) -> None:
        """Send the commit index to one follower, unless the follower already knows the index or can
        infer it from the leader's last synced index (`early_commit_hint`)."""
        if self._raft.role is Role.LEADER:
            commits.send(self._raft, member)

    def early_commit_hint(self, member: int) -> Message | None:
        """Return a message that tells follower `member` the last index that this leader has synced
        to disk. The follower can then commit those entries once it has synced them too. Return None
        if that is unsafe or needless. The follower must have `Config.supports_early_commit` set."""
        if self._raft.role is not Role.LEADER:
            return None
        return commits.early_commit_hint(self._raft, member)

    @property
    def observable_commit_index(self) -> int:
        """On the leader, return the highest log index that any member might have committed. A
        follower can commit entries before the leader does (`early_commit_hint`). On other members,
        return their own commit index."""
        return commits.observable_commit_index(self._raft)

    # -- outputs

    def has_ready(self) -> bool:
        raft = self._raft
        log = raft.log
        hard_state = self._hard_state
        soft_state = self._soft_state
        return bool(
            raft.messages_now
            or raft.messages_after_persist
            or raft.read_states
            or log.persisting < log.last_index
            or log.committed != hard_state.commit
            or (log.committed > log.applying and log.appliable > log.applying)
            or (log.pending_snapshot is not None and not log.is_snapshot_persisting)
            or raft.term != hard_state.term
            or raft.vote != hard_state.vote
            or raft.leader != soft_state.leader
            or raft.role is not soft_state.role
        )

    def ready(self) -> Ready:
        """Return the work that raft needs done: entries to write, entries to apply and messages to
        send. Later calls don't return the same work again."""
        raft = self._raft
        log = raft.log
        invariants.check_state(raft)
        self._ready_number += 1
        # Hot path: the conditions avoid calls, which cost 1 us each with cold caches.
        entries = log.take_unpersisted() if log.persisting < log.last_index else []
        snapshot = log.take_snapshot() if log.pending_snapshot is not None else None
        must_sync = bool(entries) or snapshot is not None
        hard_state = soft_state = None
        saves_commit_first = False
        now = HardState(raft.term, raft.vote, log.committed)
        before = self._hard_state
        if now != before:
            hard_state = self._hard_state = now
            invariants.check_hard_state(before, now)
            if now.term != before.term or now.vote != before.vote:
                must_sync = True
            if raft.pending_conf_index > before.commit:
                # If the commit removes one of two voters, it must be on disk before the removed
                # voter learns of it and stops.
                removed = replication.removed_of_two_voters(raft, before.commit, now.commit)
                saves_commit_first = bool(removed)
        if raft.leader != self._soft_state.leader or raft.role is not self._soft_state.role:
            soft_state = self._soft_state = raft.soft_state
        if must_sync:
            log.record_pending_write(self._ready_number, raft.term, raft.vote)
        committed: list[Entry] = []
        if log.committed > log.applying:
            committed = log.take_committed(raft.config.apply_bytes_max)
        ready = Ready(  # positional, because keyword arguments cost 1 us
            self._ready_number,
            raft.role,
            soft_state,
            hard_state,
            snapshot,
            entries,
            must_sync,
            committed,
            raft.read_states,
            raft.messages_now,
            raft.messages_after_persist,
            log.last_pending_write,
            saves_commit_first,
        )
        raft.read_states = []
        raft.messages_now = []
        raft.messages_after_persist = []
        return ready

    def persisted(self, number: int) -> None:
        """Report that every `Ready` up to the sequence number `number` is on the local disk."""
        raft = self._raft
        finished = raft.log.finish_writes_up_to(number)
        if finished is None:
            return
        raft.persisted_term = finished.term
        raft.persisted_vote = finished.vote
        if raft.role is Role.LEADER:
            replication.entries_persisted(raft)
        elif raft.role is Role.CANDIDATE:
            election.vote_persisted(raft)
        elif raft.role is Role.FOLLOWER and raft.early_commit_index > raft.log.committed:
            commits.accept_early_commit_hint(raft)

    def applied(self, index: int) -> None:
        """Report that the state machine has reached `index`, through entries or a snapshot."""
        self._raft.log.applied_to(index)
        if self._raft.tracker.configuration.auto_leave:
            reconfigure.maybe_leave_joint(self._raft)
