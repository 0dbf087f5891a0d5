"""Findings and plans for the connections and disks that members report in their metrics."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations

import pytest

from kvserver.admin.health.activity import with_links_and_disks
from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.facts import Member, Observation
from kvserver.admin.health.membership_plan import plan_promote, plan_remove
from kvserver.admin.health.model import Severity
from tests.support.members.observations import health_of, link_metrics, responding, silent


def reporting(number: int, active: dict[int, bool], *lines: str) -> Member:
    return with_links_and_disks(responding(number), link_metrics(number, active, *lines))


def cluster(size: int, *cut: set[int]) -> list[Member]:
    numbers = range(1, size + 1)
    return [
        reporting(own, {peer: {own, peer} not in cut for peer in numbers if peer != own})
        for own in numbers
    ]


def summaries(*members: Member) -> list[str]:
    return [finding.summary for finding in health_of(members).problems]


@pytest.mark.parametrize("active", [{1: True, 2: False}, {1: True}], ids=["lost", "omitted"])
def test_followers_without_a_link_are_named_and_no_failure_is_tolerated(active: dict) -> None:
    m1, m2, _ = cluster(3, {2, 3})
    health = health_of([m1, m2, reporting(3, active)])
    [finding] = health.problems
    assert finding.id == "members-not-connected"
    assert [member.label for member in finding.members] == ["m2", "m3"]
    assert (health.severity, health.survives, health.healthy_count) == (Severity.WARN, 0, 3)
    assert "Writes may stop if a member fails" in health.quorum_finding.summary


@pytest.mark.parametrize(
    "m3",
    [
        pytest.param(reporting(3, {1: True, 2: True}), id="connected"),
        pytest.param(responding(3), id="no metrics"),
        pytest.param(reporting(3, {}), id="metric is missing"),
        pytest.param(with_links_and_disks(responding(3), link_metrics(2, {1: True})), id="proxy"),
    ],
)
def test_report_of_one_end_proves_nothing(m3: Member) -> None:
    health = health_of([*cluster(3, {2, 3})[:2], m3])
    assert (health.problems, health.survives) == ([], 1)


def test_cut_link_is_named_during_an_outage_but_not_during_an_election() -> None:
    members = (silent(1), *cluster(3, {2, 3})[1:])
    assert diagnose(Observation(members, False, 60.0)).has_finding("members-not-connected")
    assert not diagnose(Observation(members, False, 1.0)).has_finding("members-not-connected")


def test_cut_link_to_the_leader_is_named() -> None:
    m1, m2, m3 = cluster(3, {1, 3})
    leaderless = replace(m3, status=responding(3, leader_id=0).status)
    assert summaries(m1, m2, leaderless)[0].startswith("m1 and m3 are running, but")


def test_cut_link_of_a_learner_counts_only_for_its_promotion() -> None:
    *voters, last = cluster(3, {2, 3})
    health = health_of([*voters, replace(last, is_learner=True)])
    plan = plan_promote(health, health.rows[2])
    assert not health.problems
    assert plan.is_ready and plan.after.survives == 0


@pytest.mark.integration
@pytest.mark.parametrize("size", [3, 4, 5])
def test_tolerated_failures_leave_a_connected_majority_for_any_cut_links(size: int) -> None:
    numbers = range(1, size + 1)
    links = [set(pair) for pair in combinations(numbers, 2)]
    for cut in (cut for count in range(len(links) + 1) for cut in combinations(links, count)):
        health = health_of(cluster(size, *cut))
        assert health.survives >= 0
        assert plan_remove(health, health.rows[1]).is_ready
        if health.survives == 0:
            continue
        for left in combinations(numbers, size - health.survives):
            majorities = map(set, combinations(left, health.quorum))
            assert any(not any(link <= group for link in cut) for group in majorities), cut


def test_one_badly_connected_member_of_five_costs_one_failure() -> None:
    assert health_of(cluster(5, {2, 5}, {3, 5}, {4, 5})).survives == 1


def test_removal_warns_only_about_the_member_that_connects_the_others() -> None:
    health = health_of(cluster(3, {2, 3}))
    leader, follower, _ = (plan_remove(health, row) for row in health.rows)
    [warning] = leader.unmet
    assert leader.is_ready and "no connection between m2 and m3" in warning.text
    assert not follower.unmet


@pytest.mark.parametrize(
    ("failures", "own_end", "other_end", "is_reported"),
    [
        (3, True, True, True),
        (3, False, True, True),
        (2, True, True, False),
        (9, False, False, False),
    ],
)
def test_failed_probes_are_reported_for_a_connected_peer(
    failures: int, own_end: bool, other_end: bool, is_reported: bool
) -> None:
    probes = f'keydeck_peer_failed_probes{{Local="2",Remote="3"}} {failures}'
    m2 = reporting(2, {1: True, 3: own_end}, probes)
    found = summaries(responding(1), m2, reporting(3, {1: True, 2: other_end}))
    assert ("m2 can't open new connections to m3." in found) == is_reported


def test_full_disk_is_named_with_its_free_space() -> None:
    member = reporting(
        1,
        {},
        'keydeck_disk_free_bytes{disk="data"} 9e7',
        'keydeck_disk_free_bytes{disk="wal"} 2097152',
        'keydeck_disk_needed_bytes{disk="data"} 8e7',
        'keydeck_disk_needed_bytes{disk="wal"} 64e6',
    )
    assert summaries(member) == ["The log disk of m1 has 2.0 MiB free, but needs 61.0 MiB."]
    assert health_of([member]).healthy_count == 1


def test_stopped_user_is_named_once_for_all_members() -> None:
    stopped = 'keydeck_quota_user_stopped{user="batch"} 1'
    [finding] = health_of(
        [reporting(1, {}, stopped), reporting(2, {}, stopped), responding(3)]
    ).problems
    assert finding.id == "user-stopped"
    assert "The user batch " in finding.summary
