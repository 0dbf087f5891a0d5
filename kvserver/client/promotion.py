"""Checks that a learner is within its quota, and sends its promotion directly to the leader
(spec/cluster.md §3.4).

An etcd follower would forward the request without the caller's certificate, and in older releases
also without the caller's token. If authentication is enabled, the leader then refuses the request,
and the caller sees only a timeout."""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack
from typing import Any

from kvserver.client.config import Endpoint
from kvserver.client.errors import CallFailed, OutcomeUnknown, code_of
from kvserver.client.member_urls import MemberUrls, parsed_urls
from kvserver.client.stubs import Stubs
from kvserver.client.transport import Transport
from kvserver.client.waiting import Inbox, monotonic
from kvserver.errors import Code, LearnerNotReady, Timeout
from kvserver.proto import rpc_pb2 as rpc

CONNECTIONS_MAX = 10
"""The maximum number of connections to one endpoint while looking for the leader. Behind a load
balancer, each connection may reach a different member."""


def over_quota_text(name: str, size_bytes: int, quota_bytes: int) -> str:
    """Return why a learner with this database must not be promoted, or "" if it fits the quota."""
    if not 0 < quota_bytes <= size_bytes:
        return ""
    return (
        f"{name} would stop the cluster's writes as a voter, because its database of "
        f"{size_bytes / 2**20:,.1f} MiB exceeds its quota of {quota_bytes / 2**20:,.1f} MiB. "
        "Restart it with a larger --quota-backend-bytes"
    )


async def check_quota(transport: Transport, learner_id: int, seconds: float) -> None:
    """Raise `CallFailed` if the learner reports a database above its quota. A learner that
    doesn't respond is refused too, because an etcd leader would promote it. It passes if this
    client can't reach the leader's URL either, as through a tunnel."""
    listing = rpc.MemberListRequest(linearizable=True)
    listed = await transport.read(lambda stubs: stubs.cluster.MemberList, listing, seconds)
    learner = next((one for one in listed.members if learner_id == one.ID and one.isLearner), None)
    if learner is None or not learner.clientURLs:
        return
    with ExitStack() as opened:
        found = await _connect_to_member(transport, opened, listed, learner, seconds)
    if not found and await _reaches_leaders_url(transport, listed, seconds / 2):
        text = f"{learner.name} doesn't respond at {', '.join(learner.clientURLs)}"
        message = f"{LearnerNotReady.message} ({text})"
        raise CallFailed(Code.FAILED_PRECONDITION, message, "", was_sent=False)
    if found and (text := over_quota_text(learner.name, found[1].dbSize, found[1].dbSizeQuota)):
        raise CallFailed(Code.FAILED_PRECONDITION, f"keydeck: {text}", "", was_sent=False)


async def _reaches_leaders_url(
    transport: Transport, listed: rpc.MemberListResponse, seconds: float
) -> bool:
    status = await transport.read(_status, rpc.StatusRequest(), seconds)
    leader = next((member for member in listed.members if status.leader == member.ID), None)
    if leader is None:
        return False
    with ExitStack() as opened:
        found = await _connect_to_member(transport, opened, listed, leader, seconds)
    return found is not None and found[0].endpoint in parsed_urls(leader.clientURLs)


async def promote(transport: Transport, request: rpc.MemberPromoteRequest, seconds: float) -> Any:
    """Send the request once: to the leader if this client reaches it, and else to any member.
    Raises `CallFailed` if the promotion is refused, or doesn't finish within `seconds`."""
    deadline = monotonic() + seconds
    listing = rpc.MemberListRequest(linearizable=True)  # waits for an election to end
    listed = await transport.read(lambda stubs: stubs.cluster.MemberList, listing, seconds)
    status = await transport.read(_status, rpc.StatusRequest(), deadline - monotonic())
    leader = next((member for member in listed.members if status.leader == member.ID), None)
    if leader is None:  # etcd's gRPC proxy lists only itself
        return await transport.write(_promote, request, deadline - monotonic())

    with ExitStack() as opened:
        found = await _connect_to_member(transport, opened, listed, leader, deadline - monotonic())
        if found:
            return await transport.write_on(found[0], _promote, request, deadline - monotonic())
    try:
        return await transport.write(_promote, request, deadline - monotonic())
    except OutcomeUnknown as failure:
        if failure.code is not Code.DEADLINE_EXCEEDED and failure.message != Timeout.message:
            raise
        text = (
            "keydeck: the promotion timed out. With authentication, etcd needs this request at its "
            f"leader, {leader.name} ({', '.join(leader.clientURLs)}), which this client can't reach"
        )
        raise CallFailed(
            failure.code, text, failure.endpoint, was_sent=True, is_write=True
        ) from None


async def _connect_to_member(
    transport: Transport,
    opened: ExitStack,
    listed: rpc.MemberListResponse,
    member: rpc.Member,
    call_seconds: float,
) -> tuple[Stubs, rpc.StatusResponse] | None:
    """Return a channel on which `member` responds, and its status. Return None after at most half
    of `call_seconds`. All channels stay open until the caller closes the stack `opened`."""
    seconds = min(transport.config.connect_seconds, call_seconds / 2)
    deadline = monotonic() + seconds
    metadata = transport.metadata(signs_in=False)
    ended = Inbox[Any]()
    calls: dict[Any, Stubs] = {}
    connections: Counter[Endpoint] = Counter()

    def probe(endpoint: Endpoint) -> None:
        connections[endpoint] += 1
        channel = opened.enter_context(transport.new_channel(endpoint))
        request = rpc.StatusRequest()
        call = transport.start_call(channel, _status, request, seconds, metadata, is_probe=True)
        opened.callback(call.cancel)
        calls[call] = channel
        call.add_done_callback(ended.put)

    configured = transport.config.endpoints  # each may be a tunnel to the member
    urls = MemberUrls(configured, (url for one in listed.members for url in one.clientURLs))
    for endpoint in {*configured, *urls.usable(member.clientURLs)}:
        probe(endpoint)
    while calls and (call := await ended.take(deadline)):
        channel = calls.pop(call)
        if code_of(call) is not Code.OK:
            continue
        header = call.result().header
        if (header.cluster_id, header.member_id) == (listed.header.cluster_id, member.ID):
            return channel, call.result()
        if connections[channel.endpoint] < CONNECTIONS_MAX:
            probe(channel.endpoint)
    return None


def _status(stubs: Stubs) -> Any:
    return stubs.maintenance.Status


def _promote(stubs: Stubs) -> Any:
    return stubs.cluster.MemberPromote
