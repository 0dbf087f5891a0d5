"""Defines `Ready`, the work that raft asks its caller to do. `plan.plan_ready` puts that work in
order."""

from __future__ import annotations

from typing import NamedTuple

from kvserver.raft.types import Entry, HardState, Message, ReadState, Role, Snapshot, SoftState


class Ready(NamedTuple):
    """The work that raft asks its caller to do: state to write, messages to send, entries to apply.
    The caller may keep and change the lists.

    Each Ready has a sequence number, starting at 1. Several can be in progress at once. Their
    writes must reach the disk in order, and are reported with `RawNode.persisted(number)`."""

    number: int
    role: Role
    soft_state: SoftState | None
    """Leader and role, if they changed."""
    hard_state: HardState | None
    """Term, vote and commit, if they changed."""
    snapshot: Snapshot | None
    """A snapshot from the leader, to be saved and then installed in the state machine."""
    entries: list[Entry]
    """Entries to write to the WAL. They replace any stored entries with the same or higher
    indexes."""
    must_sync: bool
    """Whether this Ready must be synced to disk and then reported with `RawNode.persisted`. If
    False, at most a new commit index has to be written, and losing that is harmless."""
    committed_entries: list[Entry]
    """Entries to apply. All of them are on the local disk."""
    read_states: list[ReadState]
    messages_now: list[Message]
    """Messages that may be sent before anything of this Ready is written."""
    messages_after_persist: list[Message]
    """Messages that must wait for a disk write. The field `after_persist` gives the sequence number
    of the `Ready` whose write they wait for."""
    after_persist: int
    """The number of the newest Ready that isn't on disk yet, possibly this one."""
    saves_commit_first: bool = False
    """Whether `hard_state` must be on disk before anything else of this and later Readys is done.
    This is set if its commit index makes this leader the only voter; for the reason, see
    `replication.removed_of_two_voters`."""
