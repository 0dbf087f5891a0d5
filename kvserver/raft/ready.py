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
    """Whether this Ready must be synced to disk and then reported with `RawNode.persisted`. If
    False, at most a new commit index has to be written, and losing that is harmless."""
    committed_entries: list[Entry]
    """Entries to apply. All of them are on the local disk."""
    read_states: list[ReadState]
    messages_now: list[Message]
    """Messages that may be sent before anything of this Ready is written."""
    messages_after_persist: list[Message]
    """Messages to send only after the Ready numbered `after_persist` is on disk."""
    after_persist: int
    """The number of the newest Ready that isn't on disk yet, possibly this one."""
