"""The state of a member for operators, metrics and tests. Raft itself doesn't use it."""

from __future__ import annotations

from typing import NamedTuple

from kvserver.raft.confchange import Configuration
from kvserver.raft.progress import ProgressState
from kvserver.raft.state import Raft
from kvserver.raft.types import Role


class MemberProgress(NamedTuple):
    """What the leader knows about a member (spec/raft.md §6.3)."""

    match: int
    next: int
    state: ProgressState
    is_learner: bool
    is_paused: bool
    pending_snapshot: int


class Status(NamedTuple):
    id: int
    term: int
    vote: int
    leader: int
    role: Role
    first_index: int
    last_index: int
    persisted: int
    committed: int
    applied: int
    transferee: int
    configuration: Configuration
    progress: dict[int, MemberProgress]
    """The progress by member ID; empty unless this member is the leader."""


def status_of(raft: Raft) -> Status:
    log = raft.log
    progress = {}
    if raft.role is Role.LEADER:
        progress = {
            member: MemberProgress(
                match=tracked.match,
                next=tracked.next,
                state=tracked.state,
                is_learner=tracked.is_learner,
                is_paused=tracked.is_paused,
                pending_snapshot=tracked.pending_snapshot,
            )
            for member, tracked in sorted(raft.tracker.progress.items())
        }
    return Status(
        id=raft.id,
        term=raft.term,
        vote=raft.vote,
        leader=raft.leader,
        role=raft.role,
        first_index=log.first_index,
        last_index=log.last_index,
        persisted=log.persisted,
        committed=log.committed,
        applied=log.applied,
        transferee=raft.transferee,
        configuration=raft.configuration,
        progress=progress,
    )
