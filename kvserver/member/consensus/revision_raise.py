"""Raises the revision of a restored cluster before it serves a client (spec/cluster.md §2.5).

Clients may have seen later revisions than the backup has (storage/bbolt/bump.py). Members that are
restored separately can't each use their clock, so the first leader appends the *raise*: an entry
with a revision from its clock. A member serves only after it has published itself through the log,
so no client sees a revision before the raise. Once the log has another request, it is too late.

etcd and Keydeck 0.2.0 can't apply the raise. So members mark their raft messages, and:

1. A restored member first ignores votes without the mark, so that marked members elect the leader.
2. The leader appends the raise only if a majority has answered its election with the mark.
3. The raise is sent only to members whose responses have the mark.
4. A member discards its log up to the applied raise. Raft then sends the others the database.

Used only on the event loop."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from kvserver.apply.command import Kind, decode_command
from kvserver.errors import FatalError
from kvserver.member.disk.log_retention import LogRetention
from kvserver.member.runtime import Runtime
from kvserver.member.state_machines import StateMachines
from kvserver.proto import internal_pb2
from kvserver.raft.errors import ProposalDropped
from kvserver.raft.quorum import VoteResult, majority_vote
from kvserver.raft.rawnode import RawNode
from kvserver.raft.types import Entry, EntryType, Message, MessageType
from kvserver.storage.bbolt.bump import ClockBump
from kvserver.storage.bbolt.restore import FIRST_TERM

WAIT_ELECTIONS = 10
"""For how many election timeouts a restored member ignores votes without the mark."""
MARK = 0x4B44
"""The `reject_hint` of a marked message. Raft reads that field only in append responses. In an
election, the mark asks for the raise. In a heartbeat response, it says that the sender can apply
the raise."""
ELECTION_TYPES = frozenset(
    {
        MessageType.PRE_VOTE,
        MessageType.PRE_VOTE_RESPONSE,
        MessageType.VOTE,
        MessageType.VOTE_RESPONSE,
    }
)


def is_raise(entry: Entry) -> bool:
    if entry.type == EntryType.NORMAL and entry.data:
        with suppress(FatalError):  # reported when the entry is applied
            kind, _, _ = decode_command(entry.data, entry.index)
            return kind is Kind.RAISE_REVISION
    return False


class RevisionRaise:
    """One member's part in the raise. `is_restored` says whether the log begins at a restore that
    has left the raise to the server. Raises `WrongClock` if this member might have to choose the
    revision, but can't."""

    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        state: StateMachines,
        retention: LogRetention,
        *,
        is_restored: bool,
    ) -> None:
        self.is_active = True
        """False once the cluster has served, and the log has no raise. The other methods then
        needn't be called."""
        self._runtime = runtime
        self._node = node
        self._state = state
        self._retention = retention
        self._is_undecided = is_restored and not self._has_served()
        """Whether the raise is due, and the log has no committed request yet."""
        self._bump: ClockBump | None = None
        """The bump at the start, in case the clock is set back. None if the member doesn't ask for
        the raise."""
        if self._is_undecided and not runtime.config.keep_revisions:
            self._bump = ClockBump(runtime.clock.wall())
        self._raise_index = 0
        """The index of the raise in this member's log, or 0."""
        self._willing: set[tuple[int, int]] = set()
        """(term, member ID) of each marked response to a vote request."""
        self._capable: set[tuple[int, int]] = set()
        """(term, member ID) of each marked response to a vote request or a heartbeat."""
        self._ignores_until: float | None = None
        self.advance()

    def advance(self) -> None:
        """Follow the changes of the log, and append the raise if this member is the first leader.
        Call this before raft gets any proposal."""
        request = self._find_raise()
        if self._node.storage.offset_term != FIRST_TERM:
            self._is_undecided = False  # a snapshot may hide a request
        if self._is_undecided:
            if request is None and self._bump and self._leads_willing_majority():
                self._append(self._bump)
            elif request is not None and request.index <= self._node.committed:
                self._is_undecided = False
                self._log_outcome()
        self._retention.discarded_index = self._raise_index
        if not self._raise_index and self._has_served():
            self.is_active = False

    def _find_raise(self) -> Entry | None:
        """Update `_raise_index`, and return the first entry that has data. Only that entry can be
        the raise."""
        first = next((entry for entry in self._node.storage.entries if entry.data), None)
        self._raise_index = first.index if first is not None and is_raise(first) else 0
        return first

    def _has_served(self) -> bool:
        return any(member.client_urls for member in self._state.membership.members())

    def _leads_willing_majority(self) -> bool:
        node = self._node
        votes = {member: True for term, member in self._willing if term == node.term}
        result = majority_vote(node.conf_state.voters, votes | {node.id: True})
        return node.is_leader and result is VoteResult.WON

    def _append(self, bump_at_start: ClockBump) -> None:
        bump = ClockBump(max(self._runtime.clock.wall(), bump_at_start.unix_seconds))
        request = internal_pb2.RaiseRevisionRequest(
            revision=bump.revision_after(self._state.store.revision)
        )
        command = internal_pb2.InternalRaftRequest(ID=self._node.id, raise_revision=request)
        with suppress(ProposalDropped):  # during a leadership transfer
            self._node.propose([command.SerializeToString()])
        self._find_raise()

    def _log_outcome(self) -> None:
        log = self._runtime.log
        if self._raise_index:
            log.warn(
                "raising the revision and compacting the history after a restore, so that clients "
                "read their keys again"
            )
        else:
            log.warn(
                "the revision was not raised after the restore, because too few members asked for "
                "that; restart all clients, because their watches could miss changes"
            )

    # -- raft's messages

    def incoming(self, messages: list[Message]) -> list[Message]:
        """Record the marks of received messages, and return the messages that raft may get."""
        for message in messages:
            if message.reject_hint == MARK:
                sender = (message.term, message.from_)
                if message.type is MessageType.VOTE_RESPONSE:
                    self._willing.add(sender)
                if message.type in (MessageType.VOTE_RESPONSE, MessageType.HEARTBEAT_RESPONSE):
                    self._capable.add(sender)
        return [message for message in messages if not self._is_ignored(message)]

    def _is_ignored(self, message: Message) -> bool:
        """Whether the message would let a member without the mark take part in the election. The
        wait is limited, because the members that could raise the revision may be a minority."""
        if not self._asks or message.type not in ELECTION_TYPES or message.reject_hint == MARK:
            return False
        runtime = self._runtime
        now = runtime.clock.monotonic()
        if self._ignores_until is None:
            seconds = WAIT_ELECTIONS * runtime.election_seconds
            self._ignores_until = now + seconds
            runtime.log.info(
                "waiting for a majority of members that can raise the revision after the restore",
                wait_seconds_max=seconds,
            )
        return now < self._ignores_until

    @property
    def _asks(self) -> bool:
        return self._is_undecided and self._bump is not None

    def outgoing(self, messages: Sequence[Message]) -> list[Message]:
        """Return the messages that may be sent, with their marks."""
        return [self._marked(message) for message in messages if not self._is_withheld(message)]

    def _is_withheld(self, message: Message) -> bool:
        if message.type is not MessageType.APPEND or (message.term, message.to) in self._capable:
            return False
        return any(map(is_raise, message.entries))

    def _marked(self, message: Message) -> Message:
        kind = message.type
        if kind is MessageType.HEARTBEAT_RESPONSE or (self._asks and kind in ELECTION_TYPES):
            return message._replace(reject_hint=MARK)
        return message
