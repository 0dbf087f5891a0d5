"""Refuses membership changes that would leave the cluster without a quorum
(`--strict-reconfig-check`, spec/cluster.md §3.6).

There are two errors:

- `MemberNotEnoughStarted`: too few voters have ever started.
- `Unhealthy`: too few voters are in `connected`. That set holds the IDs of this member, and of the
  members that have a stable connection and have caught up."""

from __future__ import annotations

from collections.abc import Iterable, Set

from kvserver import errors
from kvserver.membership.member import Member

LEARNER_IS_IN_SYNC_RATIO = 0.9
"""Share of the leader's log that a learner must have before it may be promoted."""


def quorum(voters: int) -> int:
    return voters // 2 + 1


def _voters(members: Iterable[Member]) -> list[Member]:
    return [member for member in members if not member.is_learner]


def _started_count(voters: Iterable[Member]) -> int:
    return sum(1 for voter in voters if voter.is_started)


def check_add(members: Iterable[Member], is_learner: bool, connected: Set[int]) -> None:
    """Check that the cluster keeps its quorum if a member is added. Raises `MemberNotEnoughStarted`
    if too few voters have started, and `Unhealthy` if too few are in `connected`."""
    voters = _voters(members)
    # A single voter is exempt from both checks. Otherwise its cluster could never grow.
    is_alone = len(voters) == 1 and voters[0].is_started
    if not is_learner and not is_alone and _started_count(voters) < quorum(len(voters) + 1):
        raise errors.MemberNotEnoughStarted
    connected_voters = sum(1 for voter in voters if voter.id in connected)
    if len(voters) != 1 and connected_voters < quorum(len(voters) + 1):
        raise errors.Unhealthy


def check_remove(
    members: Iterable[Member], target: int, local_id: int, connected: Set[int], is_target_up: bool
) -> None:
    """Raise `MemberNotEnoughStarted` or `Unhealthy` if removing the member `target` would leave the
    cluster without a quorum. `connected` holds the members with a stable connection. `is_target_up`
    says whether the target is connected right now, however briefly."""
    voters = _voters(members)
    if target not in {voter.id for voter in voters}:
        return
    remaining = [voter for voter in voters if voter.id != target]
    if _started_count(remaining) < quorum(len(remaining)):
        raise errors.MemberNotEnoughStarted
    # Removing a member that is down doesn't reduce the number of connected voters.
    if target != local_id and not is_target_up:
        return
    connected_voters = sum(1 for voter in voters if voter.id in connected)
    if connected_voters - 1 < quorum(len(voters) - 1):
        raise errors.Unhealthy


def check_promote(members: Iterable[Member]) -> None:
    """Raise `MemberNotEnoughStarted` if too few voters have started to form a quorum after a
    learner is promoted. The learner counts as started."""
    voters = _voters(members)
    if _started_count(voters) + 1 < quorum(len(voters) + 1):
        raise errors.MemberNotEnoughStarted


def is_in_sync(learner_match: int, leader_match: int) -> bool:
    """Whether a learner has enough of the log to be promoted. The arguments are the last log
    indexes that the learner and the leader are known to have."""
    return learner_match >= LEARNER_IS_IN_SYNC_RATIO * leader_match
