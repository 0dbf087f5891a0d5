"""One run of the takeover matrix for each release; `make takeover` runs new seeds."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.takeover.plan import plan_of
from tests.support.takeover.run import take_over

SEEDS = {
    "3.4 restored, with a Keydeck learner": 76,
    "3.5.16 with promoted learners and a changed URL": 1825,
    "3.6 with a removed member, back by a downgrade": 714,
    "3.7 restored, with snapshots": 1195,
}


@pytest.mark.parametrize("name", SEEDS)
def test_cluster_keeps_its_members_and_writes_through_a_takeover(name: str, tmp_path: Path) -> None:
    plan = plan_of(SEEDS[name])
    assert plan.release == name.split()[0]
    take_over(plan, tmp_path)
