"""Forwards lease renewals and TTL requests to the leader (spec/peer.md §5, spec/lease.md K6, T1).

Only the leader decides when a lease expires. A follower therefore sends these requests to the
leader's peer port, over HTTP. To limit the number of connections, each request must first acquire a
slot, which is one unit of a semaphore. Used only on the event loop."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final, TypeVar

from google.protobuf.message import DecodeError, Message

from kvserver import errors
from kvserver.errors import KeydeckError
from kvserver.lease.lessor import Lessor
from kvserver.limits import LEADER_RETRY_SECONDS, LEASE_FORWARDS_MAX
from kvserver.member.consensus.leadership import Leadership
from kvserver.member.runtime import Runtime
from kvserver.membership import Membership
from kvserver.proto import lease_pb2, rpc_pb2
from kvserver.raft.rawnode import RawNode
from kvserver.rafthttp.http_client import PeerResponse
from kvserver.rafthttp.network import PeerNetwork

M = TypeVar("M", bound=Message)
PROTOBUF: Final = {"Content-Type": "application/protobuf"}
LEADER_WAIT_SECONDS: Final = 1.0
RENEW_PATH: Final = "/leases"
TIME_TO_LIVE_PATH: Final = "/leases/internal"


class LeaseForwarder:
    """Forwards a follower's lease renewals and TimeToLive requests to the leader."""

    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        lessor: Lessor,
        membership: Membership,
        leadership: Leadership,
        network: PeerNetwork,
        connections_max: int = 64,
    ) -> None:
        """Create a forwarder with at most `connections_max` concurrent requests per member."""
        self._runtime = runtime
        self._node = node
        self._lessor = lessor
        self._membership = membership
        self._leadership = leadership
        self._network = network
        slots = min(max(1, connections_max // 2), LEASE_FORWARDS_MAX)
        self._slots = {
            RENEW_PATH: asyncio.Semaphore(slots),
            TIME_TO_LIVE_PATH: asyncio.Semaphore(slots),
        }
        """Limits the concurrent requests for each path. A request holds one slot while it runs."""
        self._slow_slots = asyncio.Semaphore(slots - slots // 8)
        """Limits renewals of leases that may have expired to seven eighths of the slots. An etcd
        leader answers such a renewal only after it has revoked the lease. If these slow renewals
        took all slots, other leases could expire while their renewals wait."""
        self._last_response_at = runtime.loop.time()

    async def renew(self, lease_id: int) -> int | None:
        """Renew a lease at the leader, and return its TTL, or 0 if it doesn't exist. Return None if
        this member has become the leader. Raises `RequestError`, such as `NoLeader` or
        `Timeout`."""
        request = rpc_pb2.LeaseKeepAliveRequest(ID=lease_id)
        now = self._runtime.clock.monotonic()
        may_be_slow = not self._lessor.is_probably_live(lease_id, now)
        response = await self._request(
            RENEW_PATH, request.SerializeToString(), may_be_slow=may_be_slow
        )
        if response is None:
            return None
        if response.status == 404:
            return 0
        self._lessor.note_renewed(lease_id, now)
        return int(_parsed(rpc_pb2.LeaseKeepAliveResponse, response).TTL)

    async def time_to_live(
        self, request: rpc_pb2.LeaseTimeToLiveRequest
    ) -> rpc_pb2.LeaseTimeToLiveResponse | None:
        """Request a lease's TTL from the leader. Return None if this member has become the leader.
        Raises `RequestError`, such as `NoLeader` or `Timeout`."""
        wrapped = lease_pb2.LeaseInternalRequest(LeaseTimeToLiveRequest=request)
        response = await self._request(TIME_TO_LIVE_PATH, wrapped.SerializeToString())
        if response is None:
            return None
        if response.status == 404:
            return rpc_pb2.LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
        return _parsed(lease_pb2.LeaseInternalResponse, response).LeaseTimeToLiveResponse

    async def _request(
        self, path: str, body: bytes, *, may_be_slow: bool = False
    ) -> PeerResponse | None:
        """Wait for a slot, send a lease request to the leader, and return the response (HTTP 200 or
        404). Return None if this member has become the leader. `may_be_slow` marks the renewal of a
        lease that may have expired.

        If no leader responds in time, raises `Timeout`, or `NoLeader` if no leader is known."""
        arrived_at = self._runtime.loop.time()
        semaphores = [self._slow_slots, self._slots[path]] if may_be_slow else [self._slots[path]]
        # This wait needs no timer, because the requests that hold the slots time out first.
        with ExitStack() as held:
            for slots in semaphores:
                await slots.acquire()
                held.callback(slots.release)
            acquired_slots = held.pop_all()
        # Count the timeout from the leader's last response, if that came during the wait.
        # Otherwise, in a long queue, every request would get its slot just before it times out.
        deadline = max(arrived_at, self._last_response_at) + self._runtime.request_timeout_seconds
        # Use a task, so that the request continues if the caller is cancelled. Cancelling would
        # close the connection, and retries would reconnect faster than a busy leader can accept.
        #
        # Keep the task in a list and pop it, because a local variable would form a reference cycle
        # with the traceback of the task's error.
        tasks = [self._runtime.loop.create_task(self._forward(path, body, deadline, may_be_slow))]
        tasks[0].add_done_callback(partial(_release_slots, acquired_slots))
        await asyncio.wait(tasks)
        return tasks.pop().result()

    async def _forward(
        self, path: str, body: bytes, deadline: float, may_be_slow: bool
    ) -> PeerResponse | None:
        """Send a lease request to the leader, and to each new leader, until `deadline`."""
        attempts: dict[int, asyncio.Task[PeerResponse]] = {}
        try:
            while True:
                targets = self._targets(path)
                if targets == [self._node.id]:  # this member has become the leader
                    return None
                if self._runtime.loop.time() > deadline:
                    raise errors.Timeout if self._leadership.leader else errors.NoLeader
                for member_id in list(attempts):
                    if member_id not in targets:
                        attempts.pop(member_id).cancel()
                if targets == [0] and not self._leadership.leader:
                    # Wait for a leader instead of polling, which would slow the election down.
                    with suppress(TimeoutError):
                        async with asyncio.timeout(LEADER_WAIT_SECONDS):
                            await self._leadership.leader_known()
                    continue
                for member_id in targets:
                    if member_id not in attempts:
                        request = self._request_from(member_id, path, body, may_be_slow)
                        attempts[member_id] = self._runtime.loop.create_task(request)
                await asyncio.wait(
                    attempts.values(),
                    timeout=LEADER_RETRY_SECONDS,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for attempt in attempts.values():
                    if attempt.done():
                        return attempt.result()
        finally:
            for attempt in attempts.values():
                attempt.cancel()

    def _targets(self, path: str) -> list[int]:
        """Return the IDs of the members to which a lease request is forwarded.

        Normally that is only the leader, or 0 if there is none. While this member's Raft processing
        is stalled, its idea of the leader may be outdated, so renewals go to all other voters."""
        if path == RENEW_PATH and self._leadership.is_blocked(self._runtime.clock.monotonic()):
            voters = self._node.conf_state.voters
            return [voter for voter in voters if voter != self._node.id] or [0]
        return [self._leadership.leader]

    async def _request_from(
        self, member_id: int, path: str, body: bytes, may_be_slow: bool
    ) -> PeerResponse:
        """POST a lease request to a member, and retry until it responds as the leader."""
        client = self._network.client
        while True:
            member = self._membership.get(member_id)
            urls = member.peer_urls if member else ()
            for url in urls:
                try:
                    response = await client.request(
                        url, "POST", path, PROTOBUF, body, may_be_slow=may_be_slow
                    )
                except KeydeckError:
                    continue
                # A proxy in front of a dead leader may respond with 404 too.
                is_lease_missing = response.status == 404 and response.text == "lease not found"
                if response.status == 200 or is_lease_missing:
                    self._last_response_at = self._runtime.loop.time()
                    return response
            await asyncio.sleep(LEADER_RETRY_SECONDS)


def _release_slots(slots: ExitStack, forwarding: asyncio.Task[PeerResponse | None]) -> None:
    slots.close()
    if not forwarding.cancelled():
        # Retrieve the task's error, because the caller may have been cancelled, and an error that
        # is never retrieved stops the member.
        forwarding.exception()


def _parsed(kind: type[M], response: PeerResponse) -> M:
    try:
        return kind.FromString(response.body)
    except DecodeError:
        text = "keydeck: can't decode the leader's response to a forwarded lease request"
        raise errors.RequestError(text, errors.Code.UNAVAILABLE) from None
