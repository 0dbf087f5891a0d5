"""The page that the console offers for the most serious finding."""

from __future__ import annotations

from dataclasses import replace

import pytest

from console.domain.cluster.verdict import verdict_for
from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.facts import Member, Observation, RevisionDrop
from kvserver.admin.health.model import Severity
from tests.support.members.observations import health_of, responding, silent

FULL = responding(1, errors=("memberID:1 alarm:NOSPACE ",))


@pytest.mark.parametrize(
    ("members", "severity", "page"),
    [
        ([responding(1)], Severity.OK, ""),
        ([responding(1), responding(2), silent(3)], Severity.WARN, "overview"),
        ([responding(1, leader_id=0), silent(2), silent(3)], Severity.DANGER, "recovery"),
        ([silent(1), silent(2), silent(3)], Severity.DANGER, "overview"),
        ([FULL, responding(2), silent(3)], Severity.DANGER, "maintenance"),
        ([responding(n, leader_id=0) for n in (1, 2, 3)], Severity.DANGER, "overview"),
        ([responding(1, db_quota_bytes=1100)], Severity.WARN, "maintenance"),
    ],
)
def test_health_summary_links_to_the_page_for_fixing_the_most_serious_problem(
    members: list[Member], severity: Severity, page: str
) -> None:
    verdict = verdict_for(health_of(members), {})
    assert (verdict.severity, verdict.page, bool(verdict.repair)) == (severity, page, bool(page))


def test_health_summary_says_how_long_ago_a_down_member_last_responded() -> None:
    health = health_of([responding(1), responding(2), silent(3)])
    assert "10 min ago" in verdict_for(health, {3: 600.0}).text


@pytest.mark.parametrize(
    ("members", "page"),
    [
        ([responding(1, leader_id=0), silent(2), silent(3)], "recovery"),
        ([FULL, responding(2), responding(3)], "maintenance"),
        ([responding(1), responding(2), silent(3)], "snapshots"),
    ],
)
def test_earlier_loss_of_changes_hides_a_warning_but_no_outage(
    members: list[Member], page: str
) -> None:
    peers = {member.id: member.status is not None for member in members}
    observation = Observation(tuple(members), sum(peers.values()) > 1, 60.0, peers)
    drop = RevisionDrop(900, 50, observation.wall_seconds - 900)
    assert verdict_for(diagnose(replace(observation, revision_drop=drop)), {}).page == page
