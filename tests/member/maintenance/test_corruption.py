"""Determining corrupt members from hashes (spec/maintenance.md C1 to C3, cases 33 and 34)."""

from __future__ import annotations

import pytest

from kvserver.member.maintenance.corruption import (
    PeerHash,
    compare_compact_hashes,
    find_corrupt_member,
    mismatched_peers,
)

LEADER, SECOND, THIRD = 1, 2, 3
OWN = PeerHash(hash=7, compact_revision=5, current_revision=9)
SAME = PeerHash(7, 5, 9)
OTHER = PeerHash(8, 5, 9)
OTHER_TOO = PeerHash(9, 5, 9)
COMPACTED_ELSEWHERE = PeerHash(8, 6, 9)


def test_different_hashes_count_as_corruption_only_at_the_same_compact_revision() -> None:
    peer_hashes = {SECOND: OTHER, THIRD: COMPACTED_ELSEWHERE, 4: SAME}
    assert mismatched_peers(OWN, peer_hashes) == [SECOND]


@pytest.mark.parametrize(
    ("second", "peers", "corrupt_member"),
    [
        (SAME, {SECOND: SAME, THIRD: SAME}, None),
        (SAME, {SECOND: SAME, THIRD: OTHER}, THIRD),
        (SAME, {SECOND: OTHER, THIRD: OTHER}, SECOND),  # one alarm per check
        (OTHER, {SECOND: SAME}, LEADER),  # its own two hashes of one revision differ
        (PeerHash(8, 5, 10), {SECOND: SAME}, None),  # the leader has applied more meanwhile
        (PeerHash(8, 6, 9), {SECOND: SAME}, None),  # it has compacted meanwhile
        (SAME, {SECOND: PeerHash(7, 5, 10)}, SECOND),  # ahead of its leader
        (SAME, {SECOND: COMPACTED_ELSEWHERE}, SECOND),  # compacted what the leader did not
        (SAME, {SECOND: PeerHash(8, 4, 9)}, None),  # will compact later
        (SAME, {}, None),
    ],
)
def test_periodic_hash_check_finds_the_corrupt_member(
    second: PeerHash, peers: dict[int, PeerHash], corrupt_member: int | None
) -> None:
    assert find_corrupt_member(LEADER, OWN, second, peers) == corrupt_member


@pytest.mark.parametrize(
    ("peers", "corrupt_members", "is_settled"),
    [
        ({SECOND: SAME, THIRD: SAME}, (), True),
        ({SECOND: SAME, THIRD: None}, (), False),
        ({SECOND: SAME, THIRD: COMPACTED_ELSEWHERE}, (), False),
        ({SECOND: SAME, THIRD: OTHER}, (THIRD,), True),
        ({SECOND: OTHER, THIRD: OTHER}, (LEADER,), True),  # the leader may be the corrupt one
        ({SECOND: OTHER, THIRD: OTHER_TOO}, (0,), True),  # no hash has a majority
        ({SECOND: OTHER, THIRD: None}, (0,), True),
        ({SECOND: OTHER}, (0,), True),
        ({SECOND: SAME, THIRD: OTHER, 4: SAME, 5: OTHER_TOO}, (THIRD, 5), True),
    ],
)
def test_members_whose_compaction_hash_differs_from_the_majority_are_corrupt(
    peers: dict[int, PeerHash | None], corrupt_members: tuple[int, ...], is_settled: bool
) -> None:
    verdict = compare_compact_hashes(LEADER, OWN, peers)
    assert (verdict.corrupt_members, verdict.is_settled) == (corrupt_members, is_settled)
