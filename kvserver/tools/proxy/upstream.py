"""Calls of the gRPC proxy to the members, with messages as bytes.

Every call goes through `Upstream.call`, which chooses the member and fails over:

- The first member of the list is used. One whose call fails or is abandoned moves to the end.
- All members are probed every second and sorted by the result. Repeatable calls that wait at a
  member continue at a healthier one, so a frozen or isolated member doesn't hold them up.
- A write goes to another member only if it has certainly had no effect.

Members are not given the client's deadline: the transport cancels the handler when it has passed.
etcd's Go client repeats even a write that ends early with DEADLINE_EXCEEDED or CANCELLED, so these
codes are never passed on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from enum import IntEnum
from typing import Any, TypeVar

import grpc
import grpc.aio

from kvserver import errors
from kvserver.client import ClientConfig, Endpoint
from kvserver.client.stubs import channel_credentials, channel_options
from kvserver.errors import Code
from kvserver.observability.logs import Logger
from kvserver.proto import rpc_pb2
from kvserver.transport import RpcError

T = TypeVar("T")
Metadata = tuple[tuple[str, str | bytes], ...]
RANGE = "/etcdserverpb.KV/Range"
MEMBER_LIST = "/etcdserverpb.Cluster/MemberList"
NOT_FORWARDED = frozenset({"content-type", "user-agent", "host"})
CREDENTIALS = frozenset({"token", "authorization"})
FOR_LEARNER = errors.NotSupportedForLearner.message
WITHOUT_EFFECT = ("failed to connect", "connections to all backends failing", FOR_LEARNER)
"""Prefixes of error messages which prove that a request was not sent or not processed."""
NO_RESPONSE = errors.TimeoutDueToConnectionLost.message
PROBE = rpc_pb2.RangeRequest(key=b"health", count_only=True).SerializeToString()
PROBE_INTERVAL_SECONDS = 1.0
PROBE_SECONDS_MAX = 1.0
SYNC_SECONDS_MAX = 5.0


def metadata_of(metadata: Mapping[str, str | bytes]) -> Metadata:
    """Select the gRPC metadata to forward to a member: the auth token and custom fields."""
    return tuple(
        (name, value)
        for name, value in metadata.items()
        if name not in NOT_FORWARDED and not name.startswith((":", "grpc-"))
    )


def has_credentials(metadata: Metadata) -> bool:
    """Whether a call carries credentials. Its response is never cached: permissions can change."""
    return any(name in CREDENTIALS for name, _ in metadata)


class Health(IntEnum):
    """A member's health according to the proxy's last probe. Lower values are healthier."""

    SERVING = 0
    LIMITED = 1
    """The member responds, but has no leader or is a learner."""
    SILENT = 2


class Member:
    """The proxy's connection to one member. Used only on the event loop."""

    def __init__(self, endpoint: Endpoint, config: ClientConfig) -> None:
        self.endpoint = endpoint
        self.channel = _open_channel(endpoint, config)
        self.health = Health.SERVING
        self.failover_timeouts: set[asyncio.Timeout] = set()
        """One asyncio timeout for each running call that may be retried elsewhere. Expiring it
        moves the call to another member."""

    async def probe(self) -> Health:
        read = self.channel.unary_unary(RANGE)
        try:
            await read(PROBE, metadata=(("hasleader", "true"),), timeout=PROBE_SECONDS_MAX)
        except grpc.aio.AioRpcError as error:
            failure = status_of(error)
            if _is_failure_of_member(failure):
                return Health.LIMITED if _is_response(failure) else Health.SILENT
        return Health.SERVING

    async def connect(self) -> None:
        """Wait for the connection attempt to finish. Raises RpcError if it fails."""
        while (state := self.channel.get_state(True)) != grpc.ChannelConnectivity.READY:
            if state == grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                raise RpcError(Code.UNAVAILABLE, f"failed to connect to {self.endpoint}")
            await self.channel.wait_for_state_change(state)

    def interrupt(self) -> None:
        for limit in self.failover_timeouts:
            if not limit.expired():
                limit.reschedule(0)


class Upstream:
    """Sends calls to the cluster's members, with failover. Used only on the event loop."""

    def __init__(self, config: ClientConfig, log: Logger) -> None:
        self._config = config
        self._log = log
        self._known: dict[Endpoint, Member] = {}
        """The proxy's member connections by endpoint. Removed members stay, because calls to them
        may still run."""
        self._members: list[Member] = []
        self._set_endpoints(config.endpoints)

    async def close(self) -> None:
        for member in self._known.values():
            await member.channel.close()

    async def unary(
        self,
        path: str,
        body: bytes,
        metadata: Metadata = (),
        *,
        is_repeatable: bool = False,
        attempt_seconds: float | None = None,
    ) -> bytes:

        async def send(member: Member) -> bytes:
            try:
                reply: bytes = await member.channel.unary_unary(path)(body, metadata=metadata)
            except asyncio.CancelledError:  # usually, the client's deadline has passed
                self._deprioritize(member)
                raise
            return reply

        return await self.call(send, is_repeatable=is_repeatable, attempt_seconds=attempt_seconds)

    async def call(
        self,
        attempt: Callable[[Member], Awaitable[T]],
        *,
        is_repeatable: bool,
        attempt_seconds: float | None = None,
    ) -> T:
        """Call the function `attempt` with one member after another until one serves it. An attempt
        that may have taken effect is repeated only if `is_repeatable`. `attempt_seconds` limits
        every attempt except the last. Raises the RpcError to send to the client."""
        failures: dict[Member, RpcError] = {}
        while untried := [member for member in self._members if member not in failures]:
            member, may_have_effect = untried[0], False
            try:
                async with asyncio.timeout(attempt_seconds if untried[1:] else None) as limit:
                    member.failover_timeouts.add(limit)
                    try:
                        await member.connect()
                        if not is_repeatable:
                            member.failover_timeouts.discard(limit)
                            may_have_effect = True
                        return await attempt(member)
                    finally:
                        member.failover_timeouts.discard(limit)
            except grpc.aio.AioRpcError as error:
                failure = status_of(error)
            except RpcError as error:
                failure = error
            except TimeoutError:
                failure = RpcError(Code.UNAVAILABLE, NO_RESPONSE)
            if not _is_failure_of_member(failure):
                raise failure
            self._deprioritize(member)
            if may_have_effect and not failure.message.startswith(WITHOUT_EFFECT):
                raise failure
            failures[member] = failure
        raise max(failures.values(), key=_is_response)

    def _deprioritize(self, member: Member) -> None:
        self._members.sort(key=lambda other: (other.health, other is member))

    async def monitor(self) -> None:
        """Probe the members until cancelled."""
        while True:
            members = list(self._members)
            if len(members) > 1:
                results = await asyncio.gather(*(member.probe() for member in members))
                for member, health in zip(members, results, strict=True):
                    if health != member.health:
                        state, endpoint = health.name.lower(), str(member.endpoint)
                        self._log.info("endpoint changed state", endpoint=endpoint, state=state)
                    member.health = health
                    if health > min(results):
                        member.interrupt()
                self._members.sort(key=lambda member: member.health)
            await asyncio.sleep(PROBE_INTERVAL_SECONDS)

    async def sync_endpoints(self, interval_seconds: float) -> None:
        """Periodically set the proxy's endpoints to the client URLs of the started voting
        members."""
        request = rpc_pb2.MemberListRequest(linearizable=True).SerializeToString()
        while True:
            await asyncio.sleep(interval_seconds)
            try:
                async with asyncio.timeout(SYNC_SECONDS_MAX):
                    reply = await self.unary(MEMBER_LIST, request, is_repeatable=True)
                members = rpc_pb2.MemberListResponse.FromString(reply).members
                urls = [
                    url for member in members if not member.isLearner for url in member.clientURLs
                ]
                endpoints = {Endpoint.of_flag(url, prefers_tls=False) for url in urls}
            except (RpcError, TimeoutError, ValueError) as error:
                self._log.warn("failed to update the endpoints", error=str(error) or NO_RESPONSE)
                continue
            if endpoints and endpoints != {member.endpoint for member in self._members}:
                self._set_endpoints(endpoints)
                self._log.info("updated the endpoints from the member list", endpoints=urls)

    def _set_endpoints(self, endpoints: Iterable[Endpoint]) -> None:
        former, self._members = self._members, []
        for endpoint in dict.fromkeys(endpoints):
            if endpoint not in self._known:
                self._known[endpoint] = Member(endpoint, self._config)
            self._members.append(self._known[endpoint])
        self._members.sort(key=lambda member: (member.health, member not in former))
        for member in set(former) - set(self._members):
            member.interrupt()


def status_of(error: grpc.aio.AioRpcError) -> RpcError:
    """Convert the error of a call to a member into the error for the client."""
    if error.code() in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED):
        return RpcError(Code.UNAVAILABLE, NO_RESPONSE)
    return RpcError(error.code().value[0], error.details() or "")


def _is_failure_of_member(failure: RpcError) -> bool:
    """Whether a failure is specific to one member, so that another might serve the request."""
    return failure.code == Code.UNAVAILABLE or failure.message == FOR_LEARNER


def _is_response(failure: RpcError) -> bool:
    return failure.message.startswith("etcdserver: ") and failure.message != NO_RESPONSE


def _open_channel(endpoint: Endpoint, config: ClientConfig) -> grpc.aio.Channel:
    options: Sequence[tuple[str, Any]] = (
        *channel_options(config),
        # Pings end the calls at a frozen member that can't be moved, however long they have waited.
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.http2.ping_timeout_ms", round(config.keepalive_timeout_seconds * 1000)),
    )
    if not endpoint.is_tls:
        return grpc.aio.insecure_channel(endpoint.target, options=options)
    credentials = channel_credentials(config)
    return grpc.aio.secure_channel(endpoint.target, credentials, options=options)
