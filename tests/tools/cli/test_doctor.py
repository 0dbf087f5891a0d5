"""The checks of `kvctl doctor`, without a server."""

from __future__ import annotations

from typing import Any

import pytest

from kvserver.proto import rpc_pb2
from kvserver.tools.kvctl.doctor import CHECKS, Cluster, Member


def member(number: int, *, metrics: dict[str, float] | None = None, **status: Any) -> Member:
    """One that answers, unless `status` is empty."""
    info = rpc_pb2.Member(ID=number, name=f"m{number}", clientURLs=[f"http://m{number}:2379"])
    one = Member(info, info.clientURLs[0], metrics=metrics or {})
    if status:
        values = {"version": "3.7.1", "leader": 1, "dbSize": 1000, "dbSizeInUse": 900}
        one.status = rpc_pb2.StatusResponse(**(values | status))
    else:
        one.failure = "context deadline exceeded"
    return one


def problems(*members: Member, alarms: tuple[rpc_pb2.AlarmMember, ...] = ()) -> dict[str, str]:
    """The fixes by what was found."""
    findings = [each for check in CHECKS for each in check(Cluster(members, alarms))]
    return {each.text: each.fix for each in findings if not each.is_good}


GOOD = {"raftIndex": 5000, "raftAppliedIndex": 5000}


def test_healthy_cluster_has_no_problems() -> None:
    assert problems(*(member(number, **GOOD) for number in (1, 2, 3))) == {}


def test_lost_members_and_quorum_are_named() -> None:
    found = problems(member(1, **GOOD), member(2), member(3))
    assert found["Member m2 doesn't answer: context deadline exceeded"].endswith("member remove 2")
    assert "No quorum: 1 of 3 voting members answer, 2 are needed" in found


@pytest.mark.parametrize(
    ("status", "metrics", "text", "fix"),
    [
        (
            {"dbSize": 900, "dbSizeInUse": 100, "dbSizeQuota": 1000},
            {},
            "Member m2 has used 900 B of 1.0 kB; 800 B of that are free",
            "kvctl defrag --endpoints=http://m2:2379",
        ),
        (
            {"dbSize": 500_000_000, "dbSizeInUse": 100_000_000, "dbSizeQuota": 2_000_000_000},
            {},
            "Member m2: 400 MB of its database are free",
            "kvctl defrag --endpoints=http://m2:2379",
        ),
        ({"raftAppliedIndex": 10}, {}, "Member m2 is 4990 entries behind", "kvctl top"),
        ({"leader": 2}, {}, "Members disagree about the leader", "kvctl endpoint status"),
        (
            {"version": "3.6.0"},
            {},
            "Members run different versions: 3.7.1: m1; 3.6.0: m2",
            "Finish the upgrade",
        ),
        (
            {},
            {"fsync": 0.064},
            "Writing the log to disk takes member m2 up to 64 ms (p99)",
            "Give it a faster disk of its own",
        ),
        ({}, {"clock": 9.0}, "The members' clocks differ: m1 +0 s, m2 +9 s", "Run an NTP client"),
    ],
)
def test_problem_comes_with_its_fix(
    status: dict[str, Any], metrics: dict[str, float], text: str, fix: str
) -> None:
    found = problems(
        member(1, **GOOD, metrics={"clock": 0.0}), member(2, **(GOOD | status), metrics=metrics)
    )
    assert list(found) == [text]
    assert fix in found[text]


def test_alarms_are_explained() -> None:
    alarms = (
        rpc_pb2.AlarmMember(memberID=1, alarm=rpc_pb2.NOSPACE),
        rpc_pb2.AlarmMember(memberID=2, alarm=rpc_pb2.CORRUPT),
    )
    found = problems(member(1, **GOOD), member(2, **GOOD), alarms=alarms)
    assert "kvctl alarm disarm" in found["Member m1 has no space left; the cluster refuses writes"]
    assert "kvctl member remove 2" in found["The data of member m2 is damaged"]
