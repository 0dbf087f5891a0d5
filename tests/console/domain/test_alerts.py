"""Which findings of the diagnosis raise an alert."""

from __future__ import annotations

import pytest

from console.domain.alerts import cluster_problems
from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.facts import Observation
from tests.support.members.observations import responding, silent


@pytest.mark.parametrize(("is_running", "kinds"), [(True, []), (False, ["member-down"])])
def test_member_behind_a_tunnel_raises_an_alert_only_if_it_is_down(is_running, kinds) -> None:
    members = (responding(1), silent(2), silent(3))
    health = diagnose(Observation(members, True, 60.0, {1: True, 2: True, 3: is_running}))
    assert [problem.kind for problem in cluster_problems(health)] == kinds
