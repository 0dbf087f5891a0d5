"""When a member's Raft log counts as stuck."""

from __future__ import annotations

import pytest

from console.cluster_api.log_progress import STUCK_SECONDS, LogProgress
from tests.support.members.observations import responding


@pytest.mark.parametrize(
    ("before", "after", "leader", "stuck"),
    [(99, 99, 1, {2}), (98, 99, 1, set()), (100, 100, 1, set()), (99, 99, 0, set())],
    ids=["hung", "slow", "first write after a pause", "no quorum"],
)
def test_log_is_stuck_only_if_it_stays_behind_with_a_leader(before, after, leader, stuck) -> None:
    progress = LogProgress()
    first = [responding(1, raft_index=100), responding(2, raft_index=before, leader_id=leader)]
    second = [responding(1, raft_index=101), responding(2, raft_index=after, leader_id=leader)]
    assert not progress.stuck_ids(first, 0)
    assert progress.stuck_ids(second, STUCK_SECONDS) == stuck
