"""The mutable state of one raft member and the transitions between its roles.

`Raft` has the state and the operations that all roles need. The rules of each role are functions in
follower.py, candidate.py and leader.py, which take a `Raft` as their first argument. Outgoing
messages are collected in lists until `RawNode.ready` takes them.

Used only on the event loop."""

from __future__ import annotations

from typing import Final

from kvserver.raft import confchange
from kvserver.raft.confchange import Configuration
from kvserver.raft.config import Config
from kvserver.raft.log import RaftLog
from kvserver.raft.read_only import ReadOnly
from kvserver.raft.storage import MemoryStorage
from kvserver.raft.tracker import ProgressTracker
from kvserver.raft.types import NO_ID, HardState, Message, MessageType, ReadState, Role, SoftState

_AFTER_PERSIST: Final = frozenset(
    {
        MessageType.APPEND_RESPONSE,
        MessageType.VOTE,
        MessageType.VOTE_RESPONSE,
        MessageType.PRE_VOTE_RESPONSE,
    }
)
"""The message types that must not be sent until this member's raft state is on disk.

Otherwise a crash could make the member forget entries that the leader has counted for a commit, or
forget its vote and vote again in the same term. Vote requests wait too: a candidate that forgot its
campaign could start the same term again, and count the votes for its first campaign
(spec/raft.md §2, §5)."""


class Raft:
    __slots__ = (
        "config",
        "early_commit_index",
        "election_elapsed",
        "election_timeout",
        "heartbeat_elapsed",
        "id",
        "leader",
        "log",
        "messages_after_persist",
        "messages_now",
        "pending_conf_index",
        "persisted_term",
        "persisted_vote",
        "read_only",
        "read_states",
        "role",
        "term",
        "tracker",
        "transferee",
        "vote",
    )

    def __init__(self, config: Config, storage: MemoryStorage, applied: int) -> None:
        self.config = config
        self.id = config.id
        self.log = RaftLog(storage, applied)
        self.tracker = ProgressTracker(config.inflight_appends_max)
        self.term = self.persisted_term = storage.hard_state.term
        self.vote = self.persisted_vote = storage.hard_state.vote
        assert not self.may_lack_lost_entries(self.term), "the term must be after lost_term"
        self.role = Role.FOLLOWER
        self.leader = NO_ID
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        self.election_timeout = 0
        """The election timeout in ticks, randomized at every change of role or term
        (spec/raft.md §1)."""
        self.transferee = NO_ID
        """The member to which this leader is transferring the leadership, or `NO_ID`."""
        self.pending_conf_index = 0
        """Index of the last conf change that may be unapplied (leader only)."""
        self.early_commit_index = 0
        """The last index that the leader has announced as synced to its disk. A follower can commit
        up to this index once it has synced the same entries, without waiting for the leader's
        commit. Used only if the two members are a majority (spec/raft.md §6.6)."""
        self.read_only = ReadOnly()
        self.read_states: list[ReadState] = []
        self.messages_now: list[Message] = []
        self.messages_after_persist: list[Message] = []
        self.tracker.adopt(confchange.restore(storage.conf_state), self.log.last_index)
        self.become_follower(self.term, NO_ID)

    # -- views

    @property
    def hard_state(self) -> HardState:
        return HardState(self.term, self.vote, self.log.committed)

    @property
    def soft_state(self) -> SoftState:
        return SoftState(self.leader, self.role)

    @property
    def configuration(self) -> Configuration:
        return self.tracker.configuration

    @property
    def is_promotable(self) -> bool:
        """Whether this member may campaign: it is a voter, no snapshot is pending, and it isn't
        repairing."""
        progress = self.tracker.progress.get(self.id)
        return (
            progress is not None
            and not progress.is_learner
            and self.log.pending_snapshot is None
            and not self.is_repairing
        )

    @property
    def is_repairing(self) -> bool:
        """Whether this member has discarded a damaged log, and has applied no entry of a later term
        yet (see `Config.lost_term`).

        Such a member receives the log again, including old configurations, and must not campaign.
        If it is the only voter of an old configuration, it would elect itself while the cluster has
        another leader (spec/raft.md §5.1)."""
        log = self.log
        applied_term = log.term(max(log.applied, log.storage.offset)) or 0
        return self.may_lack_lost_entries(applied_term)

    def may_lack_lost_entries(self, last_term: int) -> bool:
        """Whether a log that ends in `last_term` may lack entries that this member acknowledged
        before it discarded its log."""
        return self.config.lost_term > 0 and last_term <= self.config.lost_term

    @property
    def is_in_lease(self) -> bool:
        """Whether a leader was active within the election timeout."""
        return (
            self.config.check_quorum
            and self.leader != NO_ID
            and self.election_elapsed < self.config.election_ticks
        )

    # -- sending

    def send(self, message: Message) -> None:
        """Queue a message from this member. Vote requests, votes and responses to appends wait for
        the disk write."""
        if message.from_ == NO_ID:
            message = message._replace(from_=self.id)
        if message.type in _AFTER_PERSIST:
            self.messages_after_persist.append(message)
        else:
            self.messages_now.append(message)

    # -- transitions

    def become_follower(self, term: int, leader: int) -> None:
        self._reset(term)
        self.role = Role.FOLLOWER
        self.leader = leader

    def become_pre_candidate(self) -> None:
        """Become a pre-candidate, without changing the term or the vote (thesis §9.6)."""
        assert self.role is not Role.LEADER
        self.tracker.reset_votes()
        self.role = Role.PRE_CANDIDATE
        self.leader = NO_ID

    def become_candidate(self) -> None:
        assert self.role is not Role.LEADER
        self._reset(self.term + 1)
        self.vote = self.id
        self.role = Role.CANDIDATE

    def become_leader(self) -> None:
        """Become the leader. The caller appends the empty entry of the new term."""
        assert self.role is Role.CANDIDATE
        self._reset(self.term)
        self.role = Role.LEADER
        self.leader = self.id
        local = self.tracker.progress[self.id]
        local.record_match(self.log.persisted)
        local.become_replicate()
        local.recent_active = True
        # Assume that the log has an unapplied conf change, to avoid scanning it.
        self.pending_conf_index = self.log.last_index

    def _reset(self, term: int) -> None:
        if term != self.term:
            self.term = term
            self.vote = NO_ID
        self.leader = NO_ID
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        ticks = self.config.election_ticks
        self.election_timeout = self.config.random(ticks, 2 * ticks - 1)
        self.transferee = NO_ID
        self.tracker.reset_votes()
        self.tracker.reset_progress(self.log.last_index)
        self.pending_conf_index = 0
        self.early_commit_index = 0
        self.read_only = ReadOnly()
