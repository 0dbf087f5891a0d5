"""The effect of a membership change on the quorum, without a server (spec/cluster.md §3.6)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.facts import Observation
from kvserver.admin.health.membership_plan import (
    Quorum,
    bad_name,
    bad_peer_urls,
    plan_add,
    plan_move,
    plan_promote,
    plan_remove,
    plan_update,
    start_flags,
)
from kvserver.admin.health.model import Health, MemberHealth
from tests.console.support.health import INDEX, health, member
from tests.console.support.pages import numbers
from tests.support.members.observations import responding, silent


def row(found: Health, number: int) -> MemberHealth:
    return next(candidate for candidate in found.rows if candidate.member.id == number)


def unmet(plan) -> list[str]:
    return [check.name for check in plan.checks if not check.is_met and check.is_required]


@pytest.mark.parametrize(
    ("quorum", "needed", "survives"),
    [
        (Quorum(1, 1), 1, 0),
        (Quorum(2, 2), 2, 0),
        (Quorum(3, 3), 2, 1),
        (Quorum(3, 2), 2, 0),
        (Quorum(3, 1), 2, -1),
        (Quorum(5, 5), 3, 2),
    ],
)
def test_quorum_depends_on_the_number_of_voters(quorum: Quorum, needed: int, survives: int) -> None:
    assert (quorum.needed, quorum.survives) == (needed, survives)


def test_learner_does_not_change_the_quorum() -> None:
    found = health(member(1), member(2), member(3))
    plan = plan_add(found, [], ["http://h4:2380"], as_voter=False)
    assert plan.is_ready and plan.after == plan.before == Quorum(3, 3)
    three_voters = plan_add(health(member(1), member(2)), [], ["http://h4:2380"], as_voter=False)
    assert plan.points[:-1] == three_voters.points  # an even number of voters gets advice
    assert numbers(plan.points[-1]) == [4, 3]


def test_adding_a_member_as_voter_instead_of_learner_can_lose_the_quorum() -> None:
    alone = plan_add(health(member(1)), [], ["http://h2:2380"], as_voter=True)
    assert unmet(alone) == ["keeps-quorum"]
    three = plan_add(health(member(1), member(2), member(3)), [], ["http://h4:2380"], as_voter=True)
    assert three.is_ready and three.after == Quorum(4, 3)


def test_member_cannot_be_added_while_another_has_not_started() -> None:
    members = [member(1), member(2), member(3, started=False)]
    plan = plan_add(health(*members), members, ["http://h3:2380"], as_voter=False)
    assert unmet(plan) == ["all-started", "urls-unused"]


def test_name_of_a_member_can_be_reused_only_after_its_removal() -> None:
    members = [member(1), member(2), member(3)]
    for current, expected in ((members, ["name-unused"]), (members[:2], [])):
        plan = plan_add(health(*current), current, ["http://h4:2380"], as_voter=False, name="m3")
        assert unmet(plan) == expected


@pytest.mark.parametrize(
    ("existing", "added", "expected"),
    [
        (("https", "https"), ("http",), ["uses-tls"]),
        (("https", "https"), ("https", "http"), ["uses-tls"]),
        (("https", "https"), ("https",), []),
        (("https", "http"), ("http",), []),
        (("http", "http"), ("https",), []),
    ],
)
def test_peer_url_without_tls_is_rejected_if_all_members_use_tls(existing, added, expected) -> None:
    members = [
        replace(member(number), peer_urls=(f"{scheme}://h{number}:2380",))
        for number, scheme in enumerate(existing, 1)
    ]
    urls = [f"{scheme}://h4:2380" for scheme in added]
    assert unmet(plan_add(health(*members), members, urls, as_voter=False)) == expected


def test_adding_a_member_while_a_voter_is_down_has_a_warning() -> None:
    found = health(member(1), member(2), member(3, up=False))
    plan = plan_add(found, [], ["http://h4:2380"], as_voter=False)
    assert plan.is_ready
    assert [check.name for check in plan.checks if not check.is_met] == ["voters-up"]


def test_adding_a_second_learner_is_allowed_with_a_warning() -> None:
    found = health(member(1), member(2, learner=True))
    plan = plan_add(found, [], ["http://h3:2380"], as_voter=False)
    assert plan.is_ready
    assert [check.name for check in plan.checks if not check.is_met] == ["no-other-learner"]


@pytest.mark.parametrize(("index", "is_ready"), [(INDEX, True), (900, True), (899, False)])
def test_learner_can_be_promoted_after_it_has_caught_up(index: int, is_ready: bool) -> None:
    found = health(member(1), member(2), member(3, learner=True, index=index))
    plan = plan_promote(found, row(found, 3))
    assert plan.is_ready is is_ready
    assert plan.after == Quorum(3, 3)


@pytest.mark.parametrize(
    ("peers", "is_ready"),
    [({1: True, 2: True}, True), ({}, True), ({1: True, 2: False}, False), ({1: True}, False)],
)
def test_learner_without_a_peer_connection_cannot_be_promoted(peers, is_ready: bool) -> None:
    found = diagnose(Observation((member(1), member(2, learner=True)), True, peers=peers))
    assert plan_promote(found, row(found, 2)).is_ready is is_ready
    assert found.has_finding("member-cut-off") is not is_ready


def test_cut_off_voter_cannot_lead_and_is_removed_first() -> None:
    found = health(member(1), member(2), member(3, leader=0))
    assert unmet(plan_move(found, row(found, 3))) == ["is-up"]
    assert "keeps-quorum" in unmet(plan_remove(found, row(found, 2)))
    assert plan_remove(found, row(found, 3)).is_ready


def test_voter_or_unresponsive_learner_cannot_be_promoted() -> None:
    found = health(member(1), member(2, learner=True, up=False))
    assert "is-up" in unmet(plan_promote(found, row(found, 2)))
    found = health(member(1), member(2))
    assert unmet(plan_promote(found, row(found, 2))) == ["is-learner"]


def test_failed_members_must_be_removed_before_healthy_ones() -> None:
    found = health(member(1), member(2), member(3, up=False))
    dead = plan_remove(found, row(found, 3))
    assert dead.is_ready and dead.before.survives == 0 and dead.after == Quorum(2, 2)
    alive = plan_remove(found, row(found, 2))
    assert unmet(alive) == ["keeps-quorum", "others-up"]


def test_unresponsive_leader_is_treated_as_failed() -> None:
    # The other members report it as the leader until they have elected another one.
    found = health(member(1, up=False), member(2), member(3))
    for plan in (
        plan_remove(found, row(found, 1)),
        plan_add(found, [], ["http://h4:2380"], as_voter=False),
    ):
        assert "leader-is-up" in [check.name for check in plan.checks if not check.is_met]
        assert plan.is_ready, (
            "that the console cannot reach it need not mean that the others cannot"
        )
    follower_down = health(member(1), member(2, up=False), member(3))
    assert all(check.is_met for check in plan_remove(follower_down, row(follower_down, 2)).checks)


def test_last_voter_cannot_be_removed() -> None:
    found = health(member(1), member(2, learner=True))
    assert unmet(plan_remove(found, row(found, 1))) == ["keeps-voter"]
    assert plan_remove(found, row(found, 2)).is_ready


def test_plan_to_remove_the_leader_recommends_a_leadership_transfer_first() -> None:
    found = health(member(1), member(2), member(3))
    plan = plan_remove(found, row(found, 1))
    assert plan.is_ready
    assert any(check.remedy == "move_leader" for check in plan.checks if not check.is_met)


def test_membership_changes_require_a_leader() -> None:
    found = health(member(1, leader=0), member(2, leader=0), member(3, leader=0))
    for plan in (
        plan_add(found, [], ["http://h4:2380"], as_voter=False),
        plan_remove(found, row(found, 3)),
        plan_move(found, row(found, 2)),
        plan_update(found, row(found, 2), [], ["http://x:1"]),
    ):
        assert "has-leader" in unmet(plan)


def test_only_healthy_voters_can_become_leader() -> None:
    found = health(member(1), member(2), member(3, learner=True), member(4, up=False))
    assert plan_move(found, row(found, 2)).is_ready
    assert unmet(plan_move(found, row(found, 1))) == ["is-not-leader"]
    assert unmet(plan_move(found, row(found, 3))) == ["is-voter"]
    assert unmet(plan_move(found, row(found, 4))) == ["is-up"]


@pytest.mark.parametrize(
    ("urls", "why"),
    [
        ([], "one address per line"),
        (["http://h:2380", "https://[::1]:2380"], ""),
        (["h:2380"], "must start with"),
        (["http://h"], "has no port"),
        (["http://h:99999"], "is not a valid address"),
        (["http://h:1/path"], "host and port only"),
        (["http://h:1/"], "host and port only"),
        (["http://u@h:1"], "host and port only"),
        (["ftp://h:1"], "must start with"),
        (["http://h:0"], "port 0"),
        (["http://:secret@h:1"], "host and port only"),
        (["http://0.0.0.0:2380"], "only valid for listening"),
        (["http://[::]:2380"], "only valid for listening"),
        (["http://10.0.0.256:2380"], "invalid host"),
        (["http://10.0.4:2380"], "invalid host"),
        (["http://a..b:2380"], "invalid host"),
        (["http://*.example.com:2380"], "invalid host"),
        (["http://etcd_4:1", "https://4.etcd.svc.:443", "http://[fe80::4%eth0]:2380"], ""),
    ],
)
def test_invalid_peer_urls_are_rejected_with_a_reason(urls: list[str], why: str) -> None:
    found = bad_peer_urls(urls)
    assert why in found if why else found == ""


def test_name_is_rejected_only_if_no_member_can_start_with_it() -> None:
    assert all(map(bad_name, ["db,3", "db=3", "db\n3", "db\u200b3"]))
    assert not any(map(bad_name, ["", "db-3.example.com", "DB_3", "db 3", "3", "zürich"]))


@pytest.mark.parametrize(
    ("url", "is_used"),
    [
        ("http://127.0.0.1:2379", True),
        ("http://localhost:2380", True),
        ("https://127.0.0.1:2380", True),
        ("http://H2.:2380", True),
        ("http://[fd00:0::2]:2379", True),
        ("http://127.0.0.1:2390", False),
        ("http://127.0.0.2:2380", False),
        ("http://[::1]:2380", False),
        ("http://h3:2380", False),
    ],
)
def test_add_and_update_reject_the_same_used_addresses(url: str, is_used: bool) -> None:
    local = {"peer_urls": ("http://127.0.0.1:2380",), "endpoints": ("http://127.0.0.1:2379",)}
    second = replace(member(2), endpoints=("http://[fd00::2]:2379", "unix://h3:2380", "http://h:x"))
    members = [replace(member(1), **local), second, member(5)]
    found = health(*members)
    expected = ["urls-unused"] if is_used else []
    assert unmet(plan_add(found, members, [url], as_voter=False)) == expected
    assert unmet(plan_update(found, row(found, 5), members, [url])) == expected


@pytest.mark.parametrize(
    ("url", "name"), [("http://localhost:2380", "not-loopback"), ("https://h3:2380", "uses-tls")]
)
def test_address_of_another_kind_than_the_members_has_only_a_warning(url: str, name: str) -> None:
    members = [member(1), member(2)]
    plan = plan_add(health(*members), members, [url], as_voter=False)
    assert plan.is_ready and [check.name for check in plan.unmet] == [name]
    plan = plan_update(health(*members), row(health(*members), 2), members, [url])
    assert plan.is_ready and name in [check.name for check in plan.unmet]


@pytest.mark.parametrize(
    ("members", "changed", "warnings"),
    [
        ([member(1), member(2), member(3, up=False)], 1, ["keeps-quorum"]),
        ([member(1), member(2), member(3, up=False)], 3, []),
        ([member(1), member(2), member(3)], 1, []),
        ([member(1), member(2, learner=True)], 2, []),
        ([member(1)], 1, []),
    ],
)
def test_change_of_addresses_warns_if_the_quorum_needs_the_member(
    members, changed, warnings
) -> None:
    found = health(*members)
    plan = plan_update(found, row(found, changed), members, ["http://h9:2380"])
    assert plan.is_ready and [check.name for check in plan.unmet] == warnings


def test_start_flags_for_a_new_member_list_all_members() -> None:
    added = member(4, started=False)
    flags = start_flags("m4", added.peer_urls, [member(1), member(2), added], added)
    assert flags["initial-cluster"] == "m1=http://h1:2380,m2=http://h2:2380,m4=http://h4:2380"
    assert flags["initial-cluster-state"] == "existing"


@pytest.mark.parametrize(("quotas", "flag"), [([2, 8, 0], "8"), ([8, -1], "-1"), ([0], None)])
def test_start_flags_have_the_largest_known_quota(quotas: list[int], flag: str | None) -> None:
    old, added = member(1), member(4, started=False)
    assert old.status
    members = [replace(old, status=replace(old.status, db_quota_bytes=quota)) for quota in quotas]
    flags = start_flags("m4", added.peer_urls, [*members, added], added)
    assert flags.get("quota-backend-bytes") == flag


@pytest.mark.parametrize(
    ("host", "bound"), [("h4", "ITS-IP-ADDRESS"), ("[::1]", "[::1]"), ("localhost", "localhost")]
)
def test_start_flags_do_not_listen_on_a_host_name(host: str, bound: str) -> None:
    flags = start_flags("m4", [f"https://{host}:2380"], [], member(4, started=False))
    assert flags["listen-peer-urls"] == f"https://{bound}:2380"


@pytest.mark.parametrize(
    ("peer", "client"), [("10.0.0.4:2380", "10.0.0.4:4001"), ("[::1]:22380", "[::1]:22379")]
)
def test_start_flags_have_a_client_address_like_the_other_members(peer: str, client: str) -> None:
    other = replace(member(1), endpoints=("https://h1:4001",))
    local = replace(member(2), endpoints=("unix:///run/etcd.sock",))
    flags = start_flags("m4", [f"http://{peer}"], [other, local], member(4, started=False))
    assert flags["listen-client-urls"] == flags["advertise-client-urls"] == f"https://{client}"
    assert "cert-file" in flags and "peer-cert-file" not in flags


def test_suggested_client_address_is_not_that_of_a_member() -> None:
    added = replace(member(4, started=False), peer_urls=("http://h1:2381",))
    flags = start_flags("m4", added.peer_urls, [member(1), added], added)
    assert flags["advertise-client-urls"] == "http://h1:2382"


def test_voter_with_a_stuck_log_cannot_lead_and_is_removed_first() -> None:
    members = (member(1), member(2), member(3, index=INDEX - 1))
    found = diagnose(Observation(members, True, stuck_ids=frozenset({3})))
    assert found.has_finding("member-behind") and found.survives == 0
    assert "is-up" in unmet(plan_move(found, row(found, 3)))
    assert "keeps-quorum" in unmet(plan_remove(found, row(found, 2)))
    assert plan_remove(found, row(found, 3)).is_ready


def test_learner_that_only_the_members_can_reach_may_be_promoted() -> None:
    members = (responding(1), responding(2), silent(3, is_learner=True))
    health = diagnose(Observation(members, has_quorum=True, peers=dict.fromkeys((1, 2, 3), True)))
    plan = plan_promote(health, health.rows[2])
    assert plan.is_ready and "can't be read from here" in plan.unmet[0].text
