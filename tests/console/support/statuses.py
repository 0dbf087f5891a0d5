"""Members in given states."""

from __future__ import annotations

from typing import Any

from console.domain.cluster.health import Member, MemberStatus

DEFAULTS: dict[str, Any] = {
    "version": "3.7.1",
    "db_size_bytes": 1000,
    "db_in_use_bytes": 500,
    "db_quota_bytes": 0,
    "leader_id": 1,
    "raft_term": 4,
    "raft_index": 100,
    "applied_index": 100,
    "revision": 50,
    "is_learner": False,
    "errors": (),
}


def member(number: int, *, is_learner: bool = False, **status: Any) -> Member:
    answer = MemberStatus(**(DEFAULTS | status))
    return Member(number, f"m{number}", is_learner, (), answer, None, 0.001)


def dead(number: int) -> Member:
    return Member(number, f"m{number}", False, (), None, "connection refused")
