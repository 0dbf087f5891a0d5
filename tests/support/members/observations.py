"""Builds observations of cluster members, for diagnosis tests that need no server."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.facts import Cause, Member, MemberStatus, Observation
from kvserver.admin.health.metrics import Metrics
from kvserver.admin.health.model import Health, quorum

STATUS = MemberStatus("3.7.1", 1000, 900, 0, 1, 4, 100, 100, 50, False, ())


def silent(number: int, cause: Cause = Cause.NO_RESPONSE, **changes: Any) -> Member:
    """Return a member that didn't respond to the status request."""
    urls = (f"http://m{number}:2380",)
    member = Member(number, f"m{number}", False, (), failure="refused", peer_urls=urls, cause=cause)
    return replace(member, **changes)


def responding(number: int, **status: Any) -> Member:
    """A member that reports m1 as its leader, unless `status` says otherwise."""
    return silent(
        number,
        is_learner=status.get("is_learner", False),
        status=replace(STATUS, **status),
        failure=None,
        reached_at=f"http://m{number}:2379",
    )


def health_of(members: Iterable[Member]) -> Health:
    """Diagnose a cluster, treating the members without a status as confirmed down."""
    members = tuple(members)
    voters = [member for member in members if not member.is_learner]
    following = sum(bool(member.status and member.status.leader_id) for member in voters)
    peers = {member.id: member.status is not None for member in members}
    return diagnose(Observation(members, following >= quorum(len(voters)), 60.0, peers))


def link_metrics(number: int, active: dict[int, bool], *lines: str) -> Metrics:
    """Return a member's metrics with the state of its connection to each peer, and more `lines`."""
    links = [
        f'etcd_network_active_peers{{Local="{number:x}",Remote="{peer:x}"}} {int(is_active)}'
        for peer, is_active in active.items()
    ]
    identity = [f'etcd_server_id{{server_id="{number:x}"}} 1', "etcd_server_version 1"]
    return Metrics.parse("\n".join([*identity, *links, *lines]))
