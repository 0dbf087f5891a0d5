"""What the sampler concludes from earlier polls."""

from __future__ import annotations

from console.cluster_api import Reader
from console.models import Cluster
from console.monitoring.sampler import Poll, Sampler
from console.pages.overview.context import member_row
from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.facts import Observation
from tests.support.members.observations import health_of, responding, silent


def test_member_that_stops_responding_is_not_blamed_on_a_tunnel(monkeypatch) -> None:
    sampler, cluster = Sampler(), Cluster(pk=1, endpoints="http://m1:2379")
    connected = dict.fromkeys((1, 2, 3), True)
    polls = (
        diagnose(Observation((responding(1), responding(2), third), True, peers=connected))
        for third in (responding(3), silent(3))
    )
    monkeypatch.setattr(Reader, "health", lambda reader: next(polls))
    sampler.poll(cluster)
    sampler.forget(cluster)
    [finding] = sampler.poll(cluster).health.problems
    assert finding.title == "m3 stopped responding"
    assert "tunnel" not in finding.advice


def test_member_is_not_blamed_for_the_problem_of_a_member_with_the_same_name() -> None:
    health = health_of([responding(1), responding(3), silent(4, name="m3")])
    poll = Poll(health, {}, {})
    assert [len(member_row(row, poll).problems) for row in health.rows] == [0, 0, 1]
