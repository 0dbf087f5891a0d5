"""Findings for given observations, without servers."""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import Any

import pytest

from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.facts import Cause, Member, Observation, Server
from kvserver.admin.health.model import DAY_SECONDS, Health, Severity, State
from kvserver.admin.health.storage_checks import check_database
from tests.support.members.observations import health_of, responding, silent

M1, M2, M3 = (responding(number) for number in (1, 2, 3))
LEADERLESS = responding(1, leader_id=0, errors=("etcdserver: no leader",))
ALL = {1: True, 2: True, 3: True}
ALONE = {1: True, 2: False, 3: False}
ENDPOINT = Member(0, "", False, ("http://tunnel:2379",), cause=Cause.NO_LEADER)


def confirmed(*members: Member, **fields: Any) -> Observation:
    return Observation(members, has_quorum=True, **fields)


def unconfirmed(*members: Member, seconds: float = 60.0, **fields: Any) -> Observation:
    return Observation(members, unconfirmed_seconds=seconds, **fields)


def problems(health: Health) -> list[str]:
    return [finding.id for finding in health.problems]


def is_destructive(health: Health) -> bool:
    text = " ".join(f"{finding.advice} {finding.command}" for finding in health.findings).lower()
    return any(word in text for word in ("force-new-cluster", "remove", "replace ", "restore"))


def test_repair_of_a_member_is_reported_for_a_day() -> None:
    members = replace(M1, last_repair=("database", 1000.0)), M2, M3
    (finding,) = diagnose(confirmed(*members, wall_seconds=DAY_SECONDS)).problems
    assert (finding.id, finding.members[0].id) == ("member-repaired", 1)
    assert "database of m1 was damaged" in finding.summary and "00:16 UTC" in finding.summary
    assert not diagnose(confirmed(*members, wall_seconds=DAY_SECONDS + 1000)).problems


AVAILABILITY = {
    "healthy": (confirmed(M1, M2, M3), [], False),
    "tunnel": (confirmed(M1, silent(2), silent(3), peers=ALL), ["member-unreachable"], False),
    "tunnel without metrics": (confirmed(M1, silent(2), silent(3)), ["member-unknown"], False),
    "tunnel to a follower without metrics": (
        confirmed(silent(1), M2, silent(3)),
        ["member-unknown", "member-unreachable"],
        False,
    ),
    "both voters are needed": (confirmed(M1, silent(2)), ["member-unreachable"], False),
    "one down": (confirmed(M1, M2, silent(3), peers=ALL | {3: False}), ["member-down"], True),
    "tunnel to a follower that has no connection to the other follower": (
        confirmed(silent(1), M2, silent(3), peers=ALL | {3: False}),
        ["member-unknown", "member-unreachable"],
        False,
    ),
    "tunnel to the leader, one down": (
        confirmed(M1, silent(2), silent(3), peers=ALL | {3: False}),
        ["member-down", "member-unreachable"],
        True,
    ),
    "only a learner responds": (
        unconfirmed(responding(2, is_learner=True), list_failure="learner", peers=ALL),
        ["member-list-failed", "quorum-unknown"],
        False,
    ),
    "never connected": (
        confirmed(M1, M2, silent(3), peers={1: True, 2: True}),
        ["member-down"],
        True,
    ),
    "running without name or client URL": (
        confirmed(M1, silent(2, name=""), silent(3, name=""), peers=ALL),
        ["member-unreachable"],
        False,
    ),
    "not started": (
        confirmed(M1, M2, silent(3, name=""), peers=ALL | {3: False}),
        ["member-not-started"],
        True,
    ),
    "not started without metrics": (
        confirmed(M1, M2, silent(3, name="")),
        ["member-not-started"],
        False,
    ),
    "password changed": (
        confirmed(*(silent(number, Cause.CREDENTIALS) for number in ALL)),
        ["credentials-rejected"],
        False,
    ),
    "certificate rejected": (
        unconfirmed(*(silent(number, Cause.CERTIFICATE) for number in ALL), seconds=0),
        ["certificate-rejected", "quorum-unknown"],
        False,
    ),
    "nothing responds": (
        unconfirmed(silent(1), silent(2), silent(3)),
        ["no-response", "member-unknown"],
        False,
    ),
    "election behind a tunnel": (
        unconfirmed(LEADERLESS, silent(2), silent(3), seconds=1),
        ["election", "member-unknown"],
        False,
    ),
    "quorum lost": (
        unconfirmed(LEADERLESS, silent(2), silent(3), peers=ALONE),
        ["quorum-lost", "member-unknown"],
        True,
    ),
    "quorum lost with only a learner left": (
        unconfirmed(LEADERLESS, silent(2), responding(3, leader_id=0, is_learner=True)),
        ["quorum-lost", "member-unknown"],
        True,
    ),
    "quorum lost without a token": (unconfirmed(ENDPOINT, peers=ALONE), ["quorum-lost"], True),
    "majority connected without a token": (unconfirmed(ENDPOINT, peers=ALL), ["no-leader"], False),
    "majority connected": (
        unconfirmed(LEADERLESS, silent(2), silent(3), peers=ALL),
        ["no-leader", "member-unreachable"],
        False,
    ),
    "reads time out with a leader": (unconfirmed(M1, M2, M3), ["quorum-unknown"], False),
    "repairing": (
        confirmed(M1, M2, silent(3, Cause.REPAIRING), peers=ALL),
        ["member-repairing"],
        False,
    ),
    "repairing and needed": (
        confirmed(M1, silent(3, Cause.REPAIRING), peers=ALL),
        ["quorum-repairing", "member-repairing"],
        False,
    ),
    "one cut off": (confirmed(LEADERLESS, M2, M3), ["member-cut-off"], False),
    "majority not ready": (
        unconfirmed(silent(1), silent(2, Cause.NOT_READY), silent(3, Cause.NOT_READY), seconds=0),
        ["quorum-lost", "member-down", "member-unknown"],
        True,
    ),
    "minority not ready": (
        unconfirmed(silent(1), silent(2), silent(3, Cause.NOT_READY)),
        ["no-response", "member-down", "member-unknown"],
        False,
    ),
    "no member list": (confirmed(M1, list_failure="denied"), ["member-list-failed"], False),
}


@pytest.mark.parametrize("case", AVAILABILITY)
def test_diagnosis_reports_the_expected_findings_and_advice_for_each_scenario(case: str) -> None:
    observation, expected, may_be_destructive = AVAILABILITY[case]
    health = diagnose(observation)
    assert (problems(health), is_destructive(health)) == (expected, may_be_destructive)


@pytest.mark.parametrize(
    ("observation", "may_be_cut_off"),
    [
        (unconfirmed(LEADERLESS, silent(2), silent(3), peers=ALONE), True),
        (unconfirmed(ENDPOINT), True),
        (unconfirmed(LEADERLESS, silent(2)), False),
        (unconfirmed(LEADERLESS, silent(2, Cause.NOT_READY), silent(3, Cause.NOT_READY)), False),
    ],
)
def test_lost_quorum_finding_says_when_the_cause_may_be_a_network_partition(
    observation: Observation, may_be_cut_off: bool
) -> None:
    finding = diagnose(observation).quorum_finding
    assert (finding.id, finding.command) == ("quorum-lost", "")
    assert ("cut off" in finding.summary) == may_be_cut_off


@pytest.mark.parametrize("is_foreign", [True, False])
def test_member_is_to_be_started_unless_another_cluster_has_its_address(is_foreign: bool) -> None:
    failure = "another cluster responds at its address" if is_foreign else "connection refused"
    first = replace(M1, status=None, failure=failure, cause=Cause.NOT_READY)
    findings = diagnose(confirmed(first, M2, M3)).findings
    [advice] = [finding.advice for finding in findings if finding.id == "member-down"]
    assert ("Start it again" in advice) != is_foreign
    assert ("Decide which cluster to keep" in advice) == is_foreign


def test_other_cluster_has_advice_for_a_restore_and_for_a_mistake() -> None:
    findings = diagnose(confirmed(M1, foreign_endpoints=("http://m2:2379",))).findings
    [advice] = [finding.advice for finding in findings if finding.id == "other-cluster"]
    assert "If you did, stop the old members" in advice and "If not, " in advice


def test_member_that_only_its_peers_can_reach_is_no_spare() -> None:
    health = diagnose(confirmed(M1, M2, silent(3), peers=ALL))
    assert health.survives == 0 and "can fail" not in health.quorum_finding.summary


def test_fault_tolerance_is_unknown_without_a_member_list() -> None:
    assert diagnose(confirmed(replace(ENDPOINT, cause=Cause.CREDENTIALS))).survives == -1


def test_failures_to_connect_or_sign_in_never_give_destructive_advice() -> None:
    causes = (None, Cause.NO_RESPONSE, Cause.CREDENTIALS, Cause.CERTIFICATE)
    for *chosen, has_quorum in itertools.product(causes, causes, causes, (False, True)):
        members = [
            silent(n, cause) if cause else responding(n) for n, cause in enumerate(chosen, 1)
        ]
        health = diagnose(Observation(tuple(members), has_quorum, unconfirmed_seconds=3600))
        assert not is_destructive(health), (chosen, has_quorum)


@pytest.mark.parametrize(
    ("second", "finding", "state", "command"),
    [
        (
            responding(2, db_in_use_bytes=100, db_quota_bytes=1100),
            "near-quota",
            State.NEAR_QUOTA,
            "kvctl defrag --endpoints=http://m2:2379",
        ),
        (
            responding(2, db_quota_bytes=1100),
            "near-quota",
            State.NEAR_QUOTA,
            "kvctl defrag --endpoints=http://m2:2379",
        ),
        (responding(2, db_size_bytes=10**9), "fragmented", State.HEALTHY, "kvctl defrag"),
        (responding(2, raft_index=2000), "member-behind", State.BEHIND, "kvctl top"),
        (responding(2, leader_id=2), "leaders-differ", State.HEALTHY, "kvctl endpoint status"),
        (responding(2, version="3.6.0"), "versions-differ", State.HEALTHY, ""),
        (responding(2, errors=("odd",)), "member-errors", State.ERRORS, ""),
        (replace(M2, p99_seconds={"fsync": 0.064}), "slow-fsync", State.HEALTHY, ""),
        (replace(M2, memory_shortage=(5.0, "a:1")), "memory-short", State.HEALTHY, "kvctl clients"),
        (replace(M2, clock_offset_seconds=9.0), "clocks-differ", State.HEALTHY, ""),
        (
            responding(2, errors=("memberID:2 alarm:NOSPACE ",)),
            "database-full",
            State.NOSPACE,
            "kvctl defrag --cluster; kvctl alarm disarm",
        ),
        (
            responding(2, errors=("memberID:2 alarm:CORRUPT",)),
            "data-corrupt",
            State.CORRUPT,
            "kvctl endpoint hashkv",
        ),
        (responding(2, errors=("alarm:CORRUPT ",)), "data-corrupt", State.CORRUPT, "hashkv"),
    ],
)
def test_problem_of_one_member_has_a_finding_with_advice(
    second: Member, finding: str, state: State, command: str
) -> None:
    health = health_of([replace(M1, clock_offset_seconds=0.0), second])
    assert (problems(health), health.rows[1].state) == ([finding], state)
    assert health.problems[0].advice
    assert command in health.problems[0].command


def test_move_from_etcd_names_the_programs_and_keeps_the_way_back() -> None:
    new = responding(1, server=Server.KEYDECK, keydeck_version="0.1.0")
    old = responding(2, server=Server.ETCD, version="3.4.23")
    [finding] = health_of([new, old]).problems
    assert "m1 runs Keydeck 0.1.0, m2 runs etcd 3.4.23" in finding.summary
    assert "Keep one etcd member" in finding.advice


def test_corrupt_alarm_singles_out_no_member() -> None:
    health = health_of([M1, responding(2, errors=("memberID:2 alarm:CORRUPT",))])
    assert health.rows[0].state is health.rows[1].state
    assert "m2" not in health.problems[0].summary


def test_member_far_behind_the_others_is_reported_as_lagging() -> None:
    health = health_of([responding(1, raft_index=9000, applied_index=9000), M2])
    assert [row.has_caught_up for row in health.rows] == [True, False]


def test_diagnosis_lists_each_alarm_once_and_ignores_alarms_that_only_lagging_members_report() -> (
    None
):
    errors = ("memberID:2 alarm:NOSPACE ",)
    full = [responding(1, errors=errors), responding(2, errors=errors)]
    assert [(alarm.kind, alarm.member) for alarm in health_of(full).alarms] == [("NOSPACE", "m2")]
    assert health_of([*full, responding(3, applied_index=101)]).alarms == ()


def test_diagnosis_uses_the_newest_leader_and_revision_that_any_member_reports() -> None:
    health = health_of([M1, responding(2, leader_id=2, raft_term=5, revision=51), M3])
    assert [row.is_leader for row in health.rows] == [False, True, False]
    assert (health.term, health.revision) == (5, 51)


@pytest.mark.parametrize(
    ("members", "voters", "survives"),
    [
        ([M1, M2, M3], 3, 1),
        ([M1, M2, silent(3)], 3, 0),
        ([M1, M2, silent(3, Cause.REPAIRING)], 3, 0),
        ([M1, M2, responding(3, raft_index=2000)], 3, 0),
        ([LEADERLESS, M2, M3], 3, 0),
        ([LEADERLESS, silent(2), silent(3)], 3, -1),
        ([M1, responding(2, is_learner=True), silent(3, is_learner=True)], 1, 0),
    ],
)
def test_fault_tolerance_counts_only_voters(
    members: list[Member], voters: int, survives: int
) -> None:
    health = health_of(members)
    assert (health.voters, health.survives) == (voters, survives)


@pytest.mark.parametrize(
    ("days", "expected", "severity"),
    [
        (300, [], Severity.OK),
        (6, ["certificate-expiring"], Severity.WARN),
        (-0.1, ["certificate-expired"], Severity.DANGER),
    ],
)
def test_certificate_is_reported_shortly_before_it_expires(
    days: float, expected: list[str], severity: Severity
) -> None:
    health = diagnose(confirmed(M1, certificate_ends={"https://m1:2379": days * DAY_SECONDS}))
    assert (problems(health), health.severity) == (expected, severity)


def test_stalled_disk_is_critical_and_leaves_no_spare_member() -> None:
    health = diagnose(confirmed(M1, M2, responding(3, errors=("the disk has stalled",))))
    assert (health.severity, health.survives) == (Severity.DANGER, 0)


def test_slowest_member_is_named_first() -> None:
    slightly = replace(responding(1), p99_seconds={"commit": 0.08})
    very = replace(responding(2), p99_seconds={"fsync": 0.06})
    assert health_of([slightly, very]).findings[0].title == "m2 writes slowly"


def test_full_database_is_one_finding_with_a_complete_command() -> None:
    full = {"db_size_bytes": 99, "db_quota_bytes": 100, "errors": ("memberID:1 alarm:NOSPACE ",)}
    members = [responding(number, revision=815, **full) for number in (1, 2, 3)]
    [finding] = diagnose(confirmed(*members)).problems
    assert " 815`" in finding.advice


def test_programs_of_a_mixed_cluster_are_named() -> None:
    keydeck = {"version": "3.7.5", "server": Server.KEYDECK, "keydeck_version": "0.1.0"}
    etcd = responding(3, version="3.7.5", server=Server.ETCD)
    health = diagnose(confirmed(responding(1, **keydeck), responding(2, **keydeck), etcd))
    assert health.findings[-1].summary == "m1 and m2 run Keydeck 0.1.0, m3 runs etcd 3.7.5."


@pytest.mark.parametrize("errors", [(), ("memberID:1 alarm:NOSPACE",)])
@pytest.mark.parametrize(("in_use_bytes", "compacts"), [(700, False), (900, True)])
def test_history_is_kept_if_defragmenting_is_enough(errors, in_use_bytes, compacts) -> None:
    sizes = {"db_size_bytes": 1000, "db_quota_bytes": 1000, "db_in_use_bytes": in_use_bytes}
    [finding] = health_of([responding(1, errors=errors, **sizes)]).problems
    assert "defrag" in finding.command
    assert "compaction" not in finding.command
    assert finding.advice.startswith("Defragment")
    assert ("history" in finding.advice) == compacts


@pytest.mark.parametrize(("size_bytes", "is_bounded"), [(650, True), (850, False)])
def test_shortened_history_is_a_problem_only_near_the_quota(size_bytes, is_bounded) -> None:
    member = responding(
        1, db_size_bytes=size_bytes, db_in_use_bytes=size_bytes, db_quota_bytes=1000
    )
    assert not health_of([member]).is_growth_bounded
    health = health_of([replace(member, compacts_early=True, early_compaction_time=1.0)])
    assert health.has_finding("history-shortened")
    assert health.is_growth_bounded == (not health.problems) == is_bounded


@pytest.mark.parametrize(("in_use_bytes", "may_free_little"), [(100, False), (1000, True)])
def test_advice_near_the_quota_says_what_a_compaction_deletes(
    in_use_bytes, may_free_little
) -> None:
    [finding] = check_database("m1", 1000, in_use_bytes, 1100, "http://m1:2379", 7)
    assert ("free pages" in finding.summary) is not may_free_little
    assert ("permanently delete all history with" in finding.advice) is may_free_little
