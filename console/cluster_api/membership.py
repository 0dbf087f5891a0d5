"""Sends membership changes to a cluster (spec/cluster.md §3).

A change is sent to one member and never retried, because a second MemberAdd could add a second
member."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from console.cluster_api.writer import WRITE_SECONDS, Writer
from kvserver.client import Endpoint
from kvserver.client.observation import Member
from kvserver.client.stubs import MethodSelector
from kvserver.proto import rpc_pb2

PROMOTE_SECONDS = 15.0
MOVE_SECONDS = 15.0


def add(writer: Writer, peer_urls: Sequence[str], *, is_learner: bool) -> Member:
    """Add a member and return it. It has an ID, but no name until it has started."""
    request = rpc_pb2.MemberAddRequest(peerURLs=peer_urls, isLearner=is_learner)
    added = writer._write(lambda stubs: stubs.cluster.MemberAdd, request).member
    return Member(
        id=added.ID,
        name=added.name,
        is_learner=added.isLearner,
        endpoints=(),
        status=None,
        peer_urls=tuple(added.peerURLs),
    )


def remove(writer: Writer, member: Member, via: Member | None) -> None:
    """Remove `member` from the cluster. The request is sent to the member `via`, or to any member
    if `via` is None. A member that removes itself may stop before it responds."""
    request = rpc_pb2.MemberRemoveRequest(ID=member.id)
    if via is None:
        writer._write(lambda stubs: stubs.cluster.MemberRemove, request)
    else:
        _write_to(writer, via, lambda stubs: stubs.cluster.MemberRemove, request, WRITE_SECONDS)


def update(writer: Writer, member: Member, peer_urls: Sequence[str]) -> None:
    request = rpc_pb2.MemberUpdateRequest(ID=member.id, peerURLs=peer_urls)
    writer._write(lambda stubs: stubs.cluster.MemberUpdate, request)


def promote(writer: Writer, member: Member) -> None:
    request = rpc_pb2.MemberPromoteRequest(ID=member.id)
    writer._write(lambda stubs: stubs.cluster.MemberPromote, request, PROMOTE_SECONDS)


def move_leader(writer: Writer, leader: Member, target: Member) -> None:
    """Transfer the leadership. The request must be sent to the leader (spec/maintenance.md L1)."""
    request = rpc_pb2.MoveLeaderRequest(targetID=target.id)
    _write_to(writer, leader, lambda stubs: stubs.maintenance.MoveLeader, request, MOVE_SECONDS)


def _write_to(
    writer: Writer, member: Member, method: MethodSelector, request: Any, seconds: float
) -> Any:
    with writer.sending():
        return writer._client.with_options(endpoint=Endpoint.parse(member.reached_at)).write(
            method, request, seconds
        )
