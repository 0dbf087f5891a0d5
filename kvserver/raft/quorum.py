"""Computes vote results and commit indexes from the majority of a set of voters.

A joint configuration has two sets of voters and needs a majority of each (thesis §4.3). An empty
set agrees to everything, so an ordinary configuration is treated as a joint one whose second set is
empty."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from enum import Enum
from typing import Final

INFINITE_INDEX: Final = 2**64 - 1
"""An index above all real ones. An empty set of voters counts as having acknowledged it."""


class VoteResult(Enum):
    PENDING = "pending"
    LOST = "lost"
    WON = "won"


def majority_index(voters: Collection[int], acknowledged: Callable[[int], int]) -> int:
    """Return the highest index that a majority of the voters has acknowledged. `acknowledged` maps
    a voter's ID to the last index that the voter has acknowledged."""
    if not voters:
        return INFINITE_INDEX
    ordered = sorted(map(acknowledged, voters))
    return ordered[(len(ordered) - 1) // 2]


def joint_index(
    incoming: Collection[int], outgoing: Collection[int], acknowledged: Callable[[int], int]
) -> int:
    """Return the highest index acknowledged by a majority of both sets of voters."""
    index = majority_index(incoming, acknowledged)
    return min(index, majority_index(outgoing, acknowledged)) if outgoing else index


def majority_vote(voters: Collection[int], votes: Mapping[int, bool]) -> VoteResult:
    """The result of the votes so far; it may still be pending."""
    if not voters:
        return VoteResult.WON
    granted = sum(1 for voter in voters if votes.get(voter) is True)
    missing = sum(1 for voter in voters if voter not in votes)
    needed = len(voters) // 2 + 1
    if granted >= needed:
        return VoteResult.WON
    return VoteResult.PENDING if granted + missing >= needed else VoteResult.LOST


def joint_vote(
    incoming: Collection[int], outgoing: Collection[int], votes: Mapping[int, bool]
) -> VoteResult:
    """Return the result of a vote in a joint configuration. Winning needs both majorities."""
    results = {majority_vote(incoming, votes), majority_vote(outgoing, votes)}
    if VoteResult.LOST in results:
        return VoteResult.LOST
    return VoteResult.PENDING if VoteResult.PENDING in results else VoteResult.WON
