"""The order of a join's membership changes, and its refusals. The address of mN is "mN" here."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvserver.admin.health.facts import Member
from kvserver.admin.health.model import Health
from kvserver.machine.join_plan import Candidate, plan_join
from kvserver.tools.cli.arguments import CommandFailed
from tests.support.members.observations import health_of, responding, silent

TWO = [responding(1), responding(2)]
THREE = [*TWO, responding(3)]
ONE_DOWN = [*TWO, silent(3)]
NEW = Candidate("m4", "m4")
SUCCESSOR = replace(NEW, replaces="m3")
PROMOTED = replace(SUCCESSOR, member_id=4, is_running=True, is_repeated=True)
IN_PLACE = Candidate("m3", "m3", replaces="m3", member_id=3)

PLANS = {
    "second member": ([responding(1)], NEW, "add"),
    "dead member": (ONE_DOWN, SUCCESSOR, "remove 3, add"),
    "running member": (THREE, SUCCESSOR, "add, remove 3"),
    "only member": ([responding(1)], replace(NEW, replaces="m1"), "add, remove 1"),
    "two of five are dead": ([*ONE_DOWN, responding(5), silent(6)], SUCCESSOR, "remove 3, add"),
    "same address": (ONE_DOWN, replace(IN_PLACE, member_id=0), "remove 3, add"),
    "stopped member on this machine": (ONE_DOWN, IN_PLACE, "remove 3, add"),
    "killed after the removal": (TWO, replace(SUCCESSOR, is_repeated=True), "add"),
    "killed as a learner": ([*TWO, silent(4, is_learner=True, name="")], NEW, "remove 4, add"),
    "killed after the promotion": ([*THREE, responding(4)], PROMOTED, "remove 3"),
    "successor has the old name": (
        [*THREE, replace(responding(4), name="m3")],
        replace(PROMOTED, name="m3"),
        "remove 3",
    ),
    "finished": ([*TWO, responding(4)], PROMOTED, ""),
    "finished in place": (THREE, replace(IN_PLACE, is_running=True, is_repeated=True), ""),
}
REFUSALS = {
    "misspelled": (THREE, replace(NEW, replaces="m33"), "exactly one member: m1"),
    "same name": (THREE, replace(NEW, name="m2"), "already has the name m2"),
    "--replace is missing": (ONE_DOWN, NEW, "--replace m3"),
    "wrong member": (ONE_DOWN, replace(NEW, replaces="m2"), "--replace m3"),
    "lost data": (ONE_DOWN, Candidate("m3", "m3"), "doesn't have its data"),
    "cloned machine": (THREE, replace(NEW, member_id=2), "has the data of m2"),
    "running in place": (THREE, replace(IN_PLACE, is_running=True), "systemctl stop"),
    "wrong machine": (THREE, Candidate("m2", "m2", "m3", 2, True), "already the member m2"),
    "repeated after m3 has joined again": (
        [*THREE, responding(4)],
        replace(PROMOTED, is_finished=True),
        "already the member m4",
    ),
    "removal of the last voter": ([responding(3)], IN_PLACE, "It is the last voter"),
    "other learner": ([*TWO, responding(3, is_learner=True)], NEW, "hasn't finished joining"),
}


@pytest.mark.parametrize(("members", "candidate", "expected"), PLANS.values(), ids=PLANS)
def test_changes_keep_the_quorum(members: list[Member], candidate: Candidate, expected: str):
    plan = plan_join(health_of(members), candidate)
    changes = [f"remove {member.id}" for member in plan.remove_first]
    if plan.adds_member:
        changes.append("add")
    changes += [f"remove {member.id}" for member in plan.remove_last]
    assert ", ".join(changes) == expected


@pytest.mark.parametrize(("members", "candidate", "reason"), REFUSALS.values(), ids=REFUSALS)
def test_mistake_is_refused(members: list[Member], candidate: Candidate, reason: str) -> None:
    with pytest.raises(CommandFailed, match=reason):
        plan_join(health_of(members), candidate)


def corrupt_health(members: list[Member]) -> Health:
    alarmed = responding(1, errors=("memberID:2 alarm:CORRUPT ",))
    health = health_of([alarmed, *members[1:]])
    assert health.is_corrupt
    return health


@pytest.mark.parametrize("candidate", [NEW, replace(NEW, is_repeated=True)])
def test_new_member_is_refused_during_a_corrupt_alarm(candidate: Candidate) -> None:
    with pytest.raises(CommandFailed, match=r"CORRUPT.*hashkv.*--replace.*alarm disarm"):
        plan_join(corrupt_health(THREE), candidate)


@pytest.mark.parametrize(
    ("members", "candidate"),
    [
        (THREE, SUCCESSOR),
        (TWO, replace(SUCCESSOR, is_repeated=True)),
        ([*TWO, silent(4, is_learner=True, name="")], replace(NEW, is_repeated=True)),
        ([*TWO, responding(4)], replace(PROMOTED, replaces="")),
    ],
)
def test_replacement_and_interrupted_join_ignore_a_corrupt_alarm(
    members: list[Member], candidate: Candidate
) -> None:
    plan = plan_join(corrupt_health(members), candidate)
    assert plan.adds_member == plan_join(health_of(members), candidate).adds_member
