"""Member statuses for tests that need no server."""

from __future__ import annotations

from kvserver.admin.health.facts import Member, MemberStatus
from kvserver.admin.health.model import Health
from tests.support.members.observations import health_of


def clear_sampler_cache() -> None:
    """Clear the sampler's cache, so that the next page polls the members again."""
    from console.monitoring.sampler import sampler

    sampler._poll_states.clear()


INDEX = 1000


def member(
    number: int,
    *,
    up: bool = True,
    learner: bool = False,
    started: bool = True,
    index: int = INDEX,
    leader: int = 1,
) -> Member:
    status = MemberStatus(
        version="3.7.1",
        db_size_bytes=1,
        db_in_use_bytes=1,
        db_quota_bytes=0,
        leader_id=leader,
        raft_term=2,
        raft_index=index,
        applied_index=index,
        revision=5,
        is_learner=learner,
        errors=(),
    )
    return Member(
        number,
        f"m{number}" if started else "",
        learner,
        (),
        status if up and started else None,
        peer_urls=(f"http://h{number}:2380",),
    )


def health(*members: Member) -> Health:
    return health_of(members)
