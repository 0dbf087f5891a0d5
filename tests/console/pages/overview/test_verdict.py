"""One sentence and one repair for each state of a cluster."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from console.domain.cluster.health import Level, Member, assess
from console.domain.cluster.verdict import judge
from tests.console.support.statuses import dead, member

FULL = {"errors": ("memberID:1 alarm:NOSPACE ",)}
NO_LEADER = {"leader_id": 0}


@pytest.mark.parametrize(
    ("members", "level", "title", "text", "page"),
    [
        (
            [member(1), member(2), member(3), member(4), member(5)],
            Level.OK,
            "Healthy",
            "Two members can fail without affecting writes.",
            "",
        ),
        ([member(1)], Level.OK, "Healthy", "Writes stop if its only member fails.", ""),
        (
            [member(1), member(2), dead(3)],
            Level.WARN,
            "m3 is down",
            "m3 does not respond. Writes stop if another member fails.",
            "replace_member",
        ),
        (
            [member(1, **NO_LEADER), dead(2), dead(3)],
            Level.DANGER,
            "No quorum",
            "m2 and m3 do not respond. Writes fail until one of them is back.",
            "recovery",
        ),
        (
            [dead(1), dead(2), dead(3)],
            Level.DANGER,
            "No quorum",
            "m1, m2 and m3 do not respond. Writes fail until 2 of them are back.",
            "recovery",
        ),
        (
            [member(1, **FULL), member(2), dead(3)],
            Level.DANGER,
            "Database full",
            "New values are rejected. Reads and deletes still work.",
            "free_space",
        ),
        (
            [member(1, **NO_LEADER), member(2, **NO_LEADER), member(3, **NO_LEADER)],
            Level.DANGER,
            "No leader",
            "The members are electing one. Writes fail until then.",
            "members",
        ),
        (
            [member(1, db_size_bytes=90, db_quota_bytes=100)],
            Level.WARN,
            "Database almost full",
            "m1: database at 90 % of its quota. Writes are rejected at 100 %.",
            "free_space",
        ),
    ],
)
def test_gravest_problem_has_its_repair(
    members: list[Member], level: Level, title: str, text: str, page: str
) -> None:
    found = judge(assess(members))
    assert (found.level, found.title, found.text, found.page) == (level, title, text, page)
    assert bool(found.repair) == bool(page)


def test_members_that_answered_before_stopped_some_time_ago() -> None:
    health = assess([member(1), member(2), dead(3)])
    assert judge(health, {3: 600.0}).text.startswith("m3 stopped responding 10 min ago.")
    assert judge(health, {3: 5.0}).text.startswith("m3 stopped responding just now.")


@pytest.mark.parametrize(
    ("days", "level", "title"),
    [
        (300, Level.OK, "Healthy"),
        (6, Level.WARN, "Certificate expires in 6 days"),
        (-2, Level.DANGER, "Certificate expired"),
    ],
)
def test_certificates_that_expire_soon_are_a_problem(days: int, level: Level, title: str) -> None:
    certificate = ("https://m1:2379", datetime(2027, 1, 5, tzinfo=UTC), days)
    found = judge(assess([member(1)]), certificate=certificate)
    assert (found.level, found.title) == (level, title)
