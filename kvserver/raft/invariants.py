"""Checks of raft's invariants, which also run in production.

A violation means that the state of this member, or of a peer, is wrong. The member can't answer
correctly any more, so every check raises the fatal `InvariantViolation`.
"""

from __future__ import annotations

from kvserver.raft.errors import check, violation
from kvserver.raft.log import RaftLog
from kvserver.raft.state import Raft
from kvserver.raft.types import NO_ID, HardState, Role


def check_hard_state(before: HardState, after: HardState) -> None:
    """Check that term and commit index never decrease, and that the vote doesn't change within a
    term (thesis §3.4)."""
    if after.term == before.term and after.vote == before.vote and after.commit >= before.commit:
        return
    check(after.term >= before.term, "term went back from %d to %d", before.term, after.term)
    check(
        after.commit >= before.commit, "commit went back from %d to %d", before.commit, after.commit
    )
    check(
        after.term > before.term or before.vote in (NO_ID, after.vote),
        "vote of term %d changed from %x to %x",
        after.term,
        before.vote,
        after.vote,
    )


def check_cursors(log: RaftLog) -> None:
    """Check the order of the raft log's indexes: applied <= applying <= committed <= last. Also
    check that no entry is applied before it is on disk."""
    # Hot path: test the normal case without calling `check`.
    last = log.last_index
    persisting = log.persisting
    persisted = log.persisted
    applying = log.applying
    if (
        log.applied <= applying <= log.committed <= last
        and applying <= persisted <= persisting <= last
    ):
        return
    check(
        log.applied <= log.applying <= log.committed <= log.last_index,
        "log cursors out of order: applied %d, applying %d, committed %d, last %d",
        log.applied,
        log.applying,
        log.committed,
        log.last_index,
    )
    check(
        log.persisted <= log.persisting <= log.last_index,
        "log cursors out of order: persisted %d, persisting %d, last %d",
        log.persisted,
        log.persisting,
        log.last_index,
    )
    check(
        log.applying <= log.persisted or log.pending_snapshot is not None,
        "entry %d is being applied but only %d are on disk",
        log.applying,
        log.persisted,
    )


def check_state(raft: Raft) -> None:
    """Check the order of the log's indexes, and that leader and vote fit the member's role."""
    check_cursors(raft.log)
    role = raft.role
    leader = raft.leader
    if role is Role.LEADER and leader != raft.id:
        raise violation("this member is the leader, but follows member %x", leader)
    if role in (Role.CANDIDATE, Role.PRE_CANDIDATE) and leader != NO_ID:
        raise violation("this member is a candidate, but follows member %x", leader)
    if role is Role.CANDIDATE and raft.vote != raft.id:
        raise violation("this member is a candidate, but voted for %x instead of itself", raft.vote)
