"""The value types of Raft: messages, entries, states and configuration changes.

Nothing here changes after construction. Entry and Message are tuples because a busy member creates
very many of them: a tuple costs 0.13 us, and a frozen dataclass 0.53 us.
Read their fields by name: mypyc compiles `entry.data` to the same code as `entry[3]`.

spec/raft.md §4 explains the fields of each message type. The numbers in the enums are part of the
wire format (spec/raft-wire.md §1).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import Final, NamedTuple

NUMBER_MAX: Final = 2**62 - 1
"""The highest accepted term or index. Incrementing higher ones could overflow 64 bits."""
NO_ID: Final = 0
"""The ID that stands for no member."""

CAMPAIGN_TRANSFER: Final = b"CampaignTransfer"
"""Marks a vote request, as its `context`, to say that the leader has asked for this election.
Voters normally ignore vote requests while they have an active leader, but they answer this one."""

EARLY_COMMIT: Final = b"EarlyCommit"
"""Marks an empty append message, as its `context`, to say that the leader has synced its log up to
the message's index. The follower can commit those entries once it has synced them too (spec/raft.md
§6.6). etcd ignores the mark."""
SUPPORTS_EARLY_COMMIT: Final = b"SupportsEarlyCommit"
"""Marks a forwarded proposal, as its `context`, to say that the sending follower can commit entries
before the leader does (see `EARLY_COMMIT`)."""


class EntryType(IntEnum):
    NORMAL = 0
    CONF_CHANGE = 1
    CONF_CHANGE_V2 = 2


class MessageType(IntEnum):
    """The values of raftpb.MessageType, with unabbreviated names."""

    HUP = 0
    BEAT = 1
    PROPOSE = 2
    APPEND = 3
    APPEND_RESPONSE = 4
    VOTE = 5
    VOTE_RESPONSE = 6
    SNAPSHOT = 7
    HEARTBEAT = 8
    HEARTBEAT_RESPONSE = 9
    UNREACHABLE = 10
    SNAPSHOT_STATUS = 11
    CHECK_QUORUM = 12
    TRANSFER_LEADER = 13
    TIMEOUT_NOW = 14
    READ_INDEX = 15
    READ_INDEX_RESPONSE = 16
    PRE_VOTE = 17
    PRE_VOTE_RESPONSE = 18
    STORAGE_APPEND = 19
    STORAGE_APPEND_RESPONSE = 20
    STORAGE_APPLY = 21
    STORAGE_APPLY_RESPONSE = 22
    FORGET_LEADER = 23


class Role(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"

    __hash__ = object.__hash__
    """A faster hash than Enum's, which is written in Python. Every message looks up its handler by
    role."""


class Entry(NamedTuple):
    """One entry of the log; in a forwarded proposal index and term are 0."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not used
    term: int
    type: EntryType
    data: bytes


ENTRY_OVERHEAD_BYTES: Final = 16
"""Size of an entry's index, term, type and framing, rounded up."""


def entries_bytes(entries: Sequence[Entry]) -> int:
    """Return the size of entries for size limits: their data plus a fixed overhead per entry."""
    return sum([len(entry.data) for entry in entries]) + ENTRY_OVERHEAD_BYTES * len(entries)


class HardState(NamedTuple):
    """State that must survive a crash in addition to the log. Its commit index may be out of
    date."""

    term: int = 0
    vote: int = NO_ID
    commit: int = 0


class SoftState(NamedTuple):
    """The current leader and this member's role. This state isn't written to disk."""

    leader: int
    role: Role


class ConfState(NamedTuple):
    """The voters and learners of a cluster as they are stored and sent, with ascending IDs."""

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state up to and including the entry (index, term). The application defines `data`."""

    index: int
    term: int
    conf_state: ConfState
    data: bytes = b""
    term_starts: tuple[tuple[int, int], ...] = ()
    """The latest terms, each with the index of its first entry. A follower compares them with its
    log, to detect that the logs have diverged. Empty in etcd's snapshots."""


class Message(NamedTuple):
    """A raft message; which fields are used depends on the type."""

    type: MessageType
    to: int = NO_ID
    from_: int = NO_ID
    term: int = 0
    log_term: int = 0
    index: int = 0  # type: ignore[assignment]  # hides tuple.index, which is not used
    entries: tuple[Entry, ...] = ()
    commit: int = 0
    snapshot: Snapshot | None = None
    reject: bool = False
    reject_hint: int = 0
    context: bytes = b""


@dataclass(frozen=True, slots=True)
class ReadState:
    """The result of a read request: the read with this context may be served once `index` is
    applied (spec/raft.md §7)."""

    index: int
    context: bytes


class ConfChangeType(IntEnum):
    ADD_NODE = 0
    REMOVE_NODE = 1
    UPDATE_NODE = 2
    ADD_LEARNER_NODE = 3


class ConfChangeTransition(IntEnum):
    AUTO = 0
    JOINT_IMPLICIT = 1
    JOINT_EXPLICIT = 2


class ConfChangeSingle(NamedTuple):
    type: ConfChangeType
    node_id: int


class ConfChange(NamedTuple):
    """A configuration change that affects one member. etcd only proposes this kind of change. `id`
    identifies the client's request."""

    id: int
    type: ConfChangeType
    node_id: int
    context: bytes = b""

    def as_v2(self) -> ConfChangeV2:
        return ConfChangeV2((ConfChangeSingle(self.type, self.node_id),), context=self.context)


class ConfChangeV2(NamedTuple):
    """A configuration change that can affect several members, by way of a joint configuration. An
    empty list of changes means: leave the joint configuration."""

    changes: tuple[ConfChangeSingle, ...] = ()
    transition: ConfChangeTransition = ConfChangeTransition.AUTO
    context: bytes = b""

    def as_v2(self) -> ConfChangeV2:
        return self
