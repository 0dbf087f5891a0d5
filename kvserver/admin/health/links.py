"""Finds the members that aren't connected to each other. It does no I/O.

A link is the connection between two members. Followers exchange no messages while they have a
leader, so a cut link between them has no effect until the next election."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import combinations

from kvserver.admin.health.facts import Member


def cut_links(members: Sequence[Member]) -> list[tuple[Member, Member]]:
    """Return the pairs in which both members report that they have no connection to the other. One
    end isn't enough, because Raft also works if only one of them can connect."""
    return [
        (one, other)
        for one, other in combinations(members, 2)
        if _lacks(one, other) and _lacks(other, one)
    ]


def is_connected(one: Member, other: Member) -> bool:
    """Whether at least one of two members reports a connection between them."""
    return other.id in (one.connected_peers or ()) or one.id in (other.connected_peers or ())


def connected_count(members: Sequence[Member]) -> int:
    """Return how many of `members` remain after leaving out one end of each cut link. Any majority
    of the cluster among those can elect a leader. The count is cautious: a larger group may
    exist."""
    remaining = list(members)
    while links := cut_links(remaining):
        [(worst_id, _)] = Counter(member.id for link in links for member in link).most_common(1)
        remaining = [member for member in remaining if member.id != worst_id]
    return len(remaining)


def _lacks(member: Member, peer: Member) -> bool:
    return member.connected_peers is not None and peer.id not in member.connected_peers
