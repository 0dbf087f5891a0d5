"""Determines corrupt members from the hashes of all members (spec/maintenance.md §9).

`rpc/peers/corruption_checks.py` collects them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

UNKNOWN_MEMBER = 0
"""The member ID of the alarm if the corrupt member can't be determined (C3)."""


class PeerHash(NamedTuple):
    """A member's HashKV."""

    hash: int
    compact_revision: int
    current_revision: int
    """The newest revision of the member at that moment, not the one that was hashed."""


def mismatched_peers(own: PeerHash, peers: Mapping[int, PeerHash]) -> list[int]:
    """Members whose hash contradicts ours (C1): those that compacted elsewhere prove nothing."""
    return [
        number
        for number, peer in peers.items()
        if peer.compact_revision == own.compact_revision and peer.hash != own.hash
    ]


def find_corrupt_member(
    leader: int, first: PeerHash, second: PeerHash, peers: Mapping[int, PeerHash]
) -> int | None:
    """Determines the corrupt member after one check by the leader (C2). `first` is the leader's
    hash before the other members were asked, `second` its hash after a linearizable read that
    followed their responses."""
    if (
        second.hash != first.hash
        and second.current_revision == first.current_revision
        and second.compact_revision == first.compact_revision
    ):
        return leader
    for number, peer in peers.items():
        if (
            peer.current_revision > second.current_revision
            or peer.compact_revision > second.compact_revision
            or (peer.compact_revision == first.compact_revision and peer.hash != first.hash)
        ):
            return number
    return None


class CompactHashResult(NamedTuple):
    """The result of comparing the hashes of one compaction."""

    accused: tuple[int, ...]
    is_whole: bool
    """All members were compared."""

    @property
    def is_settled(self) -> bool:
        """Whether older compactions need no check."""
        return bool(self.accused) or self.is_whole


def compare_compact_hashes(
    leader: int, own: PeerHash, peers: Mapping[int, PeerHash | None]
) -> CompactHashResult:
    """Compare the hashes of one compaction (C3). None: the peer did not answer."""
    groups: dict[int, list[int]] = {own.hash: [leader]}
    compared = 0
    for number, peer in peers.items():
        if peer is not None and peer.compact_revision == own.compact_revision:
            groups.setdefault(peer.hash, []).append(number)
            compared += 1
    if len(groups) == 1:
        return CompactHashResult((), compared == len(peers))
    quorum = (len(peers) + 1) // 2 + 1
    right = [value for value, members in groups.items() if len(members) >= quorum]
    if not right:
        return CompactHashResult((UNKNOWN_MEMBER,), compared == len(peers))
    wrong: Sequence[int] = [
        number for value, members in groups.items() if value != right[0] for number in members
    ]
    return CompactHashResult(tuple(sorted(wrong)), compared == len(peers))
