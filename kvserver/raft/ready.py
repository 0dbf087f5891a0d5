"""Everything that a member has to do now, returned by RawNode.ready().

`plan.plan_ready` defines the order.
"""

from __future__ import annotations

from typing import NamedTuple

from kvserver.raft.types import Entry, HardState, Message, ReadState, Role, Snapshot, SoftState


class Ready(NamedTuple):
    """The work that is due after raft has processed its inputs. Nothing in it is returned a second
    time, and the lists belong to the caller.

    It is a tuple, which takes 1.5 us less to create than a dataclass.

    Readys are numbered from 1. Several may be outstanding; their writes go to the disk in order,
    and `RawNode.persisted(number)` reports the newest that is there.
    """

    number: int
    role: Role
    soft_state: SoftState | None
    """Leader and role, if they changed."""
    hard_state: HardState | None
    """Term, vote and commit, if they changed."""
    snapshot: Snapshot | None
    """A snapshot from the leader, to be saved and then installed in the state machine."""
    entries: list[Entry]
    """Entries to write to the WAL. They replace existing entries from the first one's index on."""
    must_sync: bool
    """Whether persisted() has to be called for this Ready, because entries, term, vote or snapshot
    must be on disk before messages that depend on them are sent. If False, there is at most a
    commit index to write, which may be lost."""
    committed_entries: list[Entry]
    """Entries to apply. All of them are on the local disk."""
    read_states: list[ReadState]
    messages_now: list[Message]
    """Messages that may be sent before anything of this Ready is written."""
    messages_after_persist: list[Message]
    """Messages that may be sent once persisted(n) has been called with n >= after_persist."""
    after_persist: int
    """Number of the newest Ready, this one or an earlier one, that waits for the disk."""
