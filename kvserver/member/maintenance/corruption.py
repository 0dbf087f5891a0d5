"""Finds corrupt members by comparing the members' KV hashes (spec/maintenance.md §9).

Members with the same compact revision must get the same hash for the same revision.
`rpc/peers/corruption_checks.py` collects the hashes; this module only compares them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

UNKNOWN_MEMBER = 0
"""The member ID in a CORRUPT alarm if the corrupt member is unknown (spec/maintenance.md C3)."""


class PeerHash(NamedTuple):
    """The result of HashKV on one member."""

    hash: int
    compact_revision: int
    current_revision: int
    """The member's current revision when it responded. The hash can be for an older revision."""


def mismatched_peers(local: PeerHash, peers: Mapping[int, PeerHash]) -> list[int]:
    """Return the members that have the same compact revision as `local` but another hash."""
    return [
        member_id
        for member_id, peer in peers.items()
        if peer.compact_revision == local.compact_revision and peer.hash != local.hash
    ]


def find_corrupt_member(
    leader: int, first: PeerHash, second: PeerHash, peers: Mapping[int, PeerHash]
) -> int | None:
    """Compare the leader's KV hash with the other members' hashes. Return the ID of a corrupt
    member, or None.

    The leader hashes its store twice: `first` before it asks the other members, and `second` after
    their responses and a linearizable read. No healthy member can therefore have a higher revision
    than `second`."""
    if (
        second.hash != first.hash
        and second.current_revision == first.current_revision
        and second.compact_revision == first.compact_revision
    ):
        return leader
    for member_id, peer in peers.items():
        if (
            peer.current_revision > second.current_revision
            or peer.compact_revision > second.compact_revision
            or (peer.compact_revision == first.compact_revision and peer.hash != first.hash)
        ):
            return member_id
    return None


class CompactHashResult(NamedTuple):
    """The result of comparing the KV hashes that the members computed during one compaction."""

    corrupt_members: tuple[int, ...]
    is_complete: bool
    """Whether the hashes of all members were compared."""

    @property
    def is_settled(self) -> bool:
        """Whether this result is conclusive, so that older compactions need not be compared."""
        return bool(self.corrupt_members) or self.is_complete


def compare_compact_hashes(
    leader: int, local: PeerHash, peers: Mapping[int, PeerHash | None]
) -> CompactHashResult:
    """Compare the KV hashes that the members computed during one compaction. `local` is the
    leader's hash, and an unreachable peer's hash is None.

    Members that disagree with the majority are corrupt. If the hashes differ and there is no
    majority, the result names `UNKNOWN_MEMBER`."""
    members_by_hash: dict[int, list[int]] = {local.hash: [leader]}
    compared_peers = 0
    for member_id, peer in peers.items():
        if peer is not None and peer.compact_revision == local.compact_revision:
            members_by_hash.setdefault(peer.hash, []).append(member_id)
            compared_peers += 1
    is_complete = compared_peers == len(peers)
    if len(members_by_hash) == 1:
        return CompactHashResult((), is_complete)
    quorum = (len(peers) + 1) // 2 + 1
    if all(len(members) < quorum for members in members_by_hash.values()):
        return CompactHashResult((UNKNOWN_MEMBER,), is_complete)
    corrupt: list[int] = []
    for members in members_by_hash.values():
        if len(members) < quorum:
            corrupt += members
    return CompactHashResult(tuple(sorted(corrupt)), is_complete)
