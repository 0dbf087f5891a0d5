"""The members' combined records never claim more than the members know."""

from __future__ import annotations

import pytest

from kvserver.admin.last_use import LastUses, combine
from kvserver.proto.clients_pb2 import LastUseResponse


def member(member_id: int, since: int, **times: int) -> LastUseResponse:
    members = {1: "m1", 2: "m2"}
    return LastUseResponse(member_id=member_id, since=since, times=times, members=members)


def text(uses: LastUses, user: str) -> str:
    return uses.of(user).describe(str)


@pytest.mark.parametrize(
    ("user", "expected"),
    [("ann", "40"), ("bob", "15 or up to 10 minutes later"), ("eve", "not seen since 20")],
)
def test_newest_use_and_latest_start_count(user: str, expected: str) -> None:
    uses = combine([member(1, 10, ann=40, bob=15), member(2, 20, ann=30)])
    assert (text(uses, user), uses.problem) == (expected, "")


@pytest.mark.parametrize(
    ("since", "expected", "complete_since"),
    [
        (1000, "1000", 1000),
        (1001, "1000 or up to 10 minutes later", 1600),
        (1600, "1000 or up to 10 minutes later", 1600),
        (1601, "not seen since 1601 (earlier use: 1000)", 1601),
    ],
)
def test_user_is_unseen_only_after_the_period_that_a_crash_can_lose(
    since: int, expected: str, complete_since: int
) -> None:
    use = combine([member(1, 10, ann=1000), member(2, since)]).of("ann")
    assert (use.describe(str), use.complete_since) == (expected, complete_since)


def test_missing_member_makes_every_use_unknown() -> None:
    uses = combine([member(1, 10, ann=40), member(1, 10, ann=40)])  # two endpoints of one member
    assert [text(uses, "ann"), text(uses, "eve")] == ["unknown (seen 40)", "unknown"]
    assert "m2" in uses.problem


def test_member_that_only_one_response_lists_is_missing() -> None:
    ahead = member(2, 10)
    ahead.members[3] = "m3"
    assert "m3" in combine([member(1, 10), ahead]).problem


def test_disabled_authentication_makes_every_use_unknown() -> None:
    uses = combine([member(1, 10), member(2, 0)])
    assert text(uses, "eve") == "unknown" and "disabled" in uses.problem
