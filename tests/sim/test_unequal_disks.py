"""A member with a slower disk keeps up, and doesn't delay the members with fast disks."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.support.sim.lateness import PUTS_PER_SECOND, SLOWEST_SYNCS_MAX, find_lateness, send_load
from tests.support.sim.network import STABLE_SECONDS
from tests.support.sim.scripted import Scripted

pytestmark = pytest.mark.integration

CASES = [
    ((2, 2, 20), False),
    ((2, 2, 20), True),
    ((2, 20, 20), True),
    ((20, 2, 2), False),
    ((2, 2, 8, 20, 20), True),
]


@pytest.mark.parametrize(("sync_ms", "kills_leader"), list(CASES), ids=str)
def test_members_with_unequal_disks_respond_in_time(
    sync_ms: tuple[int, ...], kills_leader: bool
) -> None:
    with closing(Scripted(len(sync_ms))) as scripted:
        assert find_lateness(scripted, sync_ms, kills_leader=kills_leader) == []


def test_learner_with_a_slow_disk_keeps_up() -> None:
    with closing(Scripted()) as scripted:
        scripted.run(STABLE_SECONDS)
        learner = scripted.add_learner()
        learner.machine.fsync_seconds = 0.02
        send_load(scripted, [scripted.leader], seconds=1)
        scripted.run(SLOWEST_SYNCS_MAX * learner.machine.fsync_seconds)
        revision = scripted.leader.core.state.store.revision
        assert learner.core.state.store.revision == revision > PUTS_PER_SECOND
