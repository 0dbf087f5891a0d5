"""Determines corrupt members from the hashes of all members (spec/maintenance.md §9).

`rpc/peers/corruption_checks.py` collects them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

NOBODY_KNOWN = 0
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
        for number, told in peers.items()
        if told.compact_revision == own.compact_revision and told.hash != own.hash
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
    for number, told in peers.items():
        if (
            told.current_revision > second.current_revision
            or told.compact_revision > second.compact_revision
            or (told.compact_revision == first.compact_revision and told.hash != first.hash)
        ):
            return number
    return None


class CompactVerdict(NamedTuple):
    """The result of comparing the hashes of one compaction."""

    accused: tuple[int, ...]
    is_whole: bool
    """All members were compared."""

    @property
    def is_settled(self) -> bool:
        """No older compaction need be looked at."""
        return bool(self.accused) or self.is_whole


def compare_compact_hashes(
    leader: int, own: PeerHash, peers: Mapping[int, PeerHash | None]
) -> CompactVerdict:
    """Compare the hashes of one compaction (C3). None: the peer did not answer."""
    groups: dict[int, list[int]] = {own.hash: [leader]}
    compared = 0
    for number, told in peers.items():
        if told is not None and told.compact_revision == own.compact_revision:
            groups.setdefault(told.hash, []).append(number)
            compared += 1
    if len(groups) == 1:
        return CompactVerdict((), compared == len(peers))
    quorum = (len(peers) + 1) // 2 + 1
    right = [value for value, members in groups.items() if len(members) >= quorum]
    if not right:
        return CompactVerdict((NOBODY_KNOWN,), compared == len(peers))
    wrong: Sequence[int] = [
        number for value, members in groups.items() if value != right[0] for number in members
    ]
    return CompactVerdict(tuple(sorted(wrong)), compared == len(peers))
