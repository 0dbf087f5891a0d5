"""The Lease service (spec/lease.md).

Grants and revocations go through Raft. Keep-alives and TimeToLive requests don't, because only the
leader tracks when leases expire. Each member holds its leases in a lessor, and the lessor that
tracks expiry is called "primary".

A keep-alive takes one of three paths:

- Usually the leader answers at once, without a task or a future (`_renew_at_once`).
- Sometimes the leader must wait first, for example to confirm its leadership (`renew_here`).
- A follower forwards the keep-alive to the leader (`_forward_together`)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from kvserver import errors
from kvserver.apply.command import Kind
from kvserver.auth.identity import NOBODY, Identity
from kvserver.lease.errors import NotPrimary
from kvserver.limits import LEASE_COST_BYTES
from kvserver.member.applying.apply_loop import ApplyLoop
from kvserver.member.consensus.leadership import Leadership
from kvserver.member.maintenance.lease_revoker import LeaseRevoker
from kvserver.member.maintenance.quota_alarm import QuotaAlarm
from kvserver.member.proposals import ProposalQueue
from kvserver.member.reads import ReadIndexQueue
from kvserver.member.runtime import Runtime
from kvserver.member.state_machines import StateMachines
from kvserver.membership.ids import RequestIds
from kvserver.platform import failpoints
from kvserver.platform.scheduler import STEP_SECONDS
from kvserver.proto import internal_pb2, rpc_pb2
from kvserver.raft.rawnode import RawNode
from kvserver.rpc.call_tasks import CallTasks
from kvserver.rpc.interceptor import Interceptor, parse
from kvserver.rpc.leader_guard import LeaderGuard
from kvserver.rpc.local_call import AnyCall, AnyStream, FutureWaiter
from kvserver.transport import Method, StreamingCall
from kvserver.wire.plain_requests import plain_keep_alive
from kvserver.wire.response_header import ResponseHeaderEncoder
from kvserver.wire.responses import keep_alive_response

PREFIX: Final = "/etcdserverpb.Lease/"
APPLIED_WAIT_SECONDS_MAX: Final = 1.0
"""How long a lease request waits for the leader to apply committed entries (spec/lease.md K7)."""
RENEWALS_PER_BATCH_MAX: Final = 128
"""Maximum number of keep-alives of a stream that are checked and answered together."""
CHEAP_CHECK_KEYS_MAX: Final = 16
"""The maximum number of keys of a lease whose permission check counts as cheap. With more keys, the
check can take milliseconds if each key has a separate permission."""
FORWARDS_PER_STREAM_MAX: Final = 16
FORWARDS_AHEAD_MAX: Final = 64
"""A follower can forward a keep-alive before the earlier keep-alives of its stream are answered.
This is the maximum number of such keep-alives, for all streams together."""
LISTED_PER_STEP: Final = 500
LISTED_LEASE_BYTES: Final = 12
"""The size of one lease in the list of all leases."""

Authorize = Callable[[AnyCall | AnyStream, str, Sequence[bytes]], None]
"""A function that checks whether a caller may "read" or "write" the keys of a lease, and raises
`RequestError` if not. If there are no keys, any logged-in user passes (spec/lease.md G1, K11, T4,
L2)."""


class LeaderLeases(Protocol):
    """The interface through which a follower forwards lease requests to the leader (spec/lease.md
    K6, T1).

    Its methods raise `NoLeader` or `Timeout` if the leader is unreachable. They return None if this
    member has become the leader."""

    async def renew(self, lease_id: int) -> int | None: ...

    async def time_to_live(
        self, request: rpc_pb2.LeaseTimeToLiveRequest
    ) -> rpc_pb2.LeaseTimeToLiveResponse | None: ...


class LeaseService:
    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        state: StateMachines,
        leadership: Leadership,
        proposals: ProposalQueue,
        reads: ReadIndexQueue,
        apply_loop: ApplyLoop,
        header: ResponseHeaderEncoder,
        quota: QuotaAlarm,
        request_ids: RequestIds,
        revoker: LeaseRevoker,
        interceptor: Interceptor,
        guard: LeaderGuard,
        leader: LeaderLeases | None = None,
        authorize: Authorize | None = None,
    ) -> None:
        self._runtime = runtime
        self._node = node
        self._state = state
        self._store = state.store
        self._lessor = state.lessor
        self._leadership = leadership
        self._proposals = proposals
        self._reads = reads
        self._apply_loop = apply_loop
        self._header = header
        self._quota = quota
        self._request_ids = request_ids
        self._revoker = revoker
        self._interceptor = interceptor
        self._guard = guard
        self._leader = leader
        self._authorize = authorize
        self._tasks = CallTasks()
        self._listing_lock = asyncio.Lock()
        """Lets only one request list the leases at a time, because each copies all lease IDs."""
        self._promotion: asyncio.Event | None = None
        """Set when this member's lessor becomes primary."""
        self._forwards_ahead = 0

    def methods(self, request_bytes_max: int) -> Iterator[Method]:
        unary = {
            "LeaseGrant": self.grant,
            "LeaseRevoke": self.revoke,
            "LeaseTimeToLive": self.time_to_live,
            "LeaseLeases": self.leases,
        }
        yield from self._interceptor.methods(PREFIX, unary, request_bytes_max)
        yield Method(PREFIX + "LeaseKeepAlive", "stream", self.keep_alive, request_bytes_max)

    # -- through the log

    def grant(self, call: AnyCall, body: bytes) -> None:
        """Propose a new lease. Raises `RequestError` if the request is malformed, the database is
        full, or the caller must log in first or has no permission at all (spec/lease.md G1)."""
        request = parse(rpc_pb2.LeaseGrantRequest, body)
        identity = self._quota.check_call(LEASE_COST_BYTES, call, self._interceptor.identity)
        self._permit(call, "write", ())
        if self._may_hold_leases(identity):
            self._propose_grant(call, request, identity)
        else:
            # This member may not have applied the user's first permission yet.
            self._reads.read(call, lambda: self._grant_after_catch_up(call, request, identity))

    def _may_hold_leases(self, identity: Identity) -> bool:
        if identity is NOBODY:  # authentication is disabled
            return True
        auth = self._state.auth
        return not auth.is_enabled or auth.has_any_permission(identity.username)

    def _grant_after_catch_up(
        self, call: AnyCall, request: rpc_pb2.LeaseGrantRequest, identity: Identity
    ) -> bytes | None:
        if not self._may_hold_leases(identity):
            self._interceptor.log_denial(call, errors.PermissionDenied())
            raise errors.PermissionDenied
        self._propose_grant(call, request, identity)
        return None

    def _propose_grant(
        self, call: AnyCall, request: rpc_pb2.LeaseGrantRequest, identity: Identity
    ) -> None:
        if request.ID == 0:  # choose the ID here, so that it is the same on every member
            while request.ID == 0 or self._lessor.exists(request.ID):
                request.ID = self._request_ids.next_lease_id()
        self._proposals.propose(Kind.LEASE_GRANT, request, call, identity)

    def revoke(self, call: AnyCall, body: bytes) -> None:
        """Propose to revoke a lease. Raises `RequestError` if the request is malformed, or the
        caller must log in first."""
        request = parse(rpc_pb2.LeaseRevokeRequest, body)
        self._permit(call, "write", ())
        identity = self._interceptor.identity(call)
        self._proposals.propose(Kind.LEASE_REVOKE, request, call, identity)

    # -- reads

    def leases(self, call: AnyCall, body: bytes) -> None:
        """List the leases from this member's local state (spec/lease.md L1)."""
        parse(rpc_pb2.LeaseLeasesRequest, body)
        size = LISTED_LEASE_BYTES * len(self._lessor)
        self._tasks.start(
            call, _respond_within_budget, call, size, partial(self._list_leases, call)
        )

    async def _list_leases(self, call: AnyCall) -> bytes:
        async with self._listing_lock:
            ids = self._lessor.leases()
            parts = [self._header(self._store.revision)]
            for first in range(0, len(ids), LISTED_PER_STEP):
                response = rpc_pb2.LeaseLeasesResponse()
                # Check this in each step, because authentication may be enabled between steps.
                is_auth_disabled = self._interceptor.is_auth_disabled
                for lease_id in ids[first : first + LISTED_PER_STEP]:
                    if not is_auth_disabled and (keys := self._state.lease_keys(lease_id)):
                        self._permit(call, "read", keys)
                    response.leases.add(ID=lease_id)
                parts.append(response.SerializeToString())
                await self._runtime.scheduler.requests.next_turn()
        return b"".join(parts)

    def time_to_live(self, call: AnyCall, body: bytes) -> bytes | None:
        request = parse(rpc_pb2.LeaseTimeToLiveRequest, body)
        is_delayed = failpoints.is_armed("beforeLookupWhenLeaseTimeToLive")
        if self._lessor.is_primary and not (self._is_behind() or is_delayed or request.keys):
            return self._time_to_live(call, request)
        keys = self._lessor.keys(request.ID) if request.keys else ()
        size = len(keys) * len(keys[0]) if keys else 0  # an estimate
        self._tasks.start(
            call,
            _respond_within_budget,
            call,
            size,
            partial(self._time_to_live_later, call, request),
        )
        return None

    def _time_to_live(self, call: AnyCall, request: rpc_pb2.LeaseTimeToLiveRequest) -> bytes:
        ttl, granted = self._lessor.time_to_live(request.ID, self._runtime.clock.monotonic())
        return self._time_to_live_response(call, request, ttl, granted)

    def _time_to_live_response(
        self, call: AnyCall, request: rpc_pb2.LeaseTimeToLiveRequest, ttl: int, granted: int
    ) -> bytes:
        lease_id = request.ID
        response = rpc_pb2.LeaseTimeToLiveResponse(ID=lease_id, TTL=ttl, grantedTTL=granted)
        if request.keys:
            keys = self._state.lease_keys(lease_id) if granted else ()
            self._permit(call, "read", keys)
            response.keys.extend(keys)
        return self._header(self._store.revision) + response.SerializeToString()

    async def _time_to_live_later(
        self, call: AnyCall, request: rpc_pb2.LeaseTimeToLiveRequest
    ) -> bytes:
        try:
            if not self._lessor.is_primary and self._leader is not None:
                # Don't request the keys: there may be many, and this member has them too.
                without_keys = rpc_pb2.LeaseTimeToLiveRequest(ID=request.ID)
                answer = await self._leader.time_to_live(without_keys)
                if answer is not None:
                    if request.keys:
                        await self._reads.readable()
                        await self._wait_for_listing_turn()
                        if not self._lessor.exists(request.ID):
                            return self._time_to_live_response(call, request, ttl=-1, granted=0)
                    return self._time_to_live_response(call, request, answer.TTL, answer.grantedTTL)
            await self._wait_until_primary()
            await self._wait_until_applied()
            await failpoints.wait("beforeLookupWhenLeaseTimeToLive")
            if request.keys:
                await self._wait_for_listing_turn()
            return self._time_to_live(call, request)
        except NotPrimary:
            raise errors.LeaderChanged from None

    async def _wait_for_listing_turn(self) -> None:
        """Wait until a lease's keys may be listed. Only one request lists keys in each turn of the
        event loop, so that long lists don't block the loop."""
        async with self._listing_lock:
            await self._runtime.scheduler.requests.next_turn()

    # -- renewals

    async def keep_alive(self, stream: AnyStream) -> None:
        """Answer keep-alives in order, until the client stops sending (spec/lease.md K1, K9)."""
        self._interceptor.open_stream(stream)
        if stream.metadata.get("hasleader") == "true":
            self._guard.add(stream)
        try:
            async for first in stream:
                bodies = [first]
                if isinstance(stream, StreamingCall):
                    bodies += stream.take_received(self._extra_keep_alives_max())
                if self._lessor.is_primary:
                    began = self._runtime.clock.monotonic()
                    # `_renew_at_once` returns the keep-alives that it could not answer.
                    for body in self._renew_at_once(stream, bodies, began):
                        if isinstance(stream, StreamingCall) and self._must_pause(began, body):
                            await stream.next_turn(STEP_SECONDS)
                            began = self._runtime.clock.monotonic()
                        stream.send(await self._answer_keep_alive(stream, body))
                else:
                    await self._forward_together(stream, bodies)
                if not stream.writable:
                    await stream.drain()
        finally:
            self._guard.discard(stream)

    def _extra_keep_alives_max(self) -> int:
        """Return how many more keep-alives of a stream may join the first one in a batch."""
        if not self._lessor.is_primary:
            return min(FORWARDS_PER_STREAM_MAX - 1, FORWARDS_AHEAD_MAX - self._forwards_ahead)
        is_fast = self._may_renew_at_once(self._runtime.clock.monotonic())
        return RENEWALS_PER_BATCH_MAX - 1 if is_fast else 0

    async def _forward_together(self, stream: AnyStream, bodies: list[bytes]) -> None:
        """Forward keep-alives concurrently, and answer them in order. If they were sent to a busy
        leader one at a time, a client with a few hundred leases would lose its leases."""
        # Keep the tasks only in a list, because a local variable would form a reference cycle with
        # the traceback of a task's error.
        later_responses: list[asyncio.Task[bytes]] = []
        for body in bodies[1:]:
            later_responses.append(
                self._runtime.loop.create_task(self._answer_keep_alive(stream, body))
            )
            later_responses[-1].add_done_callback(_retrieve_error)
        self._forwards_ahead += len(bodies) - 1
        try:
            stream.send(await self._answer_keep_alive(stream, bodies[0]))
            while later_responses:
                stream.send(await later_responses.pop(0))
        finally:
            self._forwards_ahead -= len(bodies) - 1
            while later_responses:
                later_responses.pop().cancel()

    async def _answer_keep_alive(self, stream: AnyStream, body: bytes) -> bytes:
        """Handle an encoded keep-alive, and return the encoded response."""
        request = await self._interceptor.parse_message(stream, rpc_pb2.LeaseKeepAliveRequest, body)
        # The header must have the revision from before the renewal (spec/lease.md K5).
        header = self._header(self._store.revision)
        ttl = await self._renew(stream, request.ID)
        return header + rpc_pb2.LeaseKeepAliveResponse(ID=request.ID, TTL=ttl).SerializeToString()

    def _may_renew_at_once(self, now: float) -> bool:
        """Whether this member can renew leases without asking its peers."""
        return (
            self._lessor.is_primary
            and self._leadership.is_active_leader(now)
            and not self._may_be_committed(Kind.LEASE_REVOKE, 0, self._node.committed)
            and not failpoints.is_armed("beforeCheckpointInLeaseRenew")
        )

    def _renew_at_once(self, stream: AnyStream, bodies: list[bytes], now: float) -> list[bytes]:
        """Answer the encoded keep-alive requests in `bodies` in order. Stop at the first request
        that might have to wait or might fail, and return the unanswered requests."""
        if not self._may_renew_at_once(now):
            return bodies
        header = self._header(self._store.revision)
        is_auth_disabled = self._interceptor.is_auth_disabled
        answers = []
        for body in bodies:
            lease_id = plain_keep_alive(body)
            if not lease_id:
                break
            if not is_auth_disabled and not self._is_permitted(stream, lease_id):
                break
            ttl = self._lessor.renew(lease_id, now)
            if not ttl:
                break
            answers.append(keep_alive_response(header, body, ttl))
            if not is_auth_disabled and self._must_pause(now, body):
                break
        if len(answers) > 1 and answers[0] != answers[-1]:
            stream.send_many(answers)
        else:
            # Answer one lease's renewals in separate frames, for eetcd (spec/wire-api.md §7.5).
            for answer in answers:
                stream.send(answer)
        return bodies[len(answers) :]

    def _must_pause(self, began: float, body: bytes) -> bool:
        """Whether a batch of keep-alives must let other work run. That is so if the batch has run
        for longer than `STEP_SECONDS` and the permission check for `body` may be slow.

        A cheap check never causes a pause. Otherwise a leader that lacks CPU time would answer too
        few keep-alives."""
        if self._interceptor.is_auth_disabled:
            return False
        if self._runtime.clock.monotonic() - began <= STEP_SECONDS:
            return False
        lease_id = plain_keep_alive(body)
        return not lease_id or len(self._lessor.keys(lease_id)) > CHEAP_CHECK_KEYS_MAX

    def _is_permitted(self, stream: AnyStream, lease_id: int) -> bool:
        try:
            if self._authorize is not None:
                self._authorize(stream, "write", self._state.lease_keys(lease_id))
        except errors.RequestError:
            return False  # `_renew` waits for a new token, or reports the error
        return True

    async def _renew(self, stream: AnyStream, lease_id: int) -> int:
        """Renew a lease. Return its granted TTL, or 0 if it doesn't exist."""
        if self._authorize is not None:
            await self._interceptor.wait_for_token(stream)
            self._permit(stream, "write", self._state.lease_keys(lease_id))
        while True:
            ttl = await self.renew_here(lease_id) if self._lessor.is_primary else None
            if ttl is None and self._leader is not None:
                ttl = await self._leader.renew(lease_id)
            if ttl is not None:
                return ttl
            await self._wait_until_primary()

    async def renew_here(self, lease_id: int) -> int | None:
        """Renew a lease on this member, without forwarding. Return the lease's TTL, or 0 if the
        lease doesn't exist. Return None if this member isn't sure that it is the leader. Raises
        `RequestError`, for example if a wait for the other members times out."""
        # Wait for a pending revocation of the lease, because a follower can commit and apply it
        # before the leader does.
        if self._may_be_committed(Kind.LEASE_REVOKE, lease_id, self._node.committed):
            with suppress(errors.RequestError):
                await self._wait_until_applied()
        await failpoints.wait("beforeCheckpointInLeaseRenew")
        known_index = self._node.observable_commit_index
        # Confirm the leadership at most once. In a slow event loop, `is_active_leader` can be False
        # again after each confirmation, so this loop might never end. One confirmation is enough:
        # any later leader restarts the lease's TTL, and does so after this request arrived.
        is_confirmed = False
        while self._lessor.is_primary:
            if self._leadership.is_blocked(self._runtime.clock.monotonic()):
                break
            now = self._runtime.clock.monotonic()
            if not (is_confirmed or self._leadership.is_active_leader(now)):
                with suppress(errors.LeaderChanged):
                    await self._leadership.confirm_leadership()
                    is_confirmed = True
                continue
            ttl = self._lessor.renew(lease_id, now)
            if ttl:
                return ttl
            if ttl is None:  # the lease has expired, or has a checkpoint
                await self._wait_until_renewable(lease_id)
            elif self._apply_loop.applied_index < known_index and self._may_be_committed(
                Kind.LEASE_GRANT, lease_id, self._apply_loop.applied_index
            ):
                await self._wait_until_applied()  # the grant may not be applied yet
            else:
                return 0
        return None

    async def _wait_until_renewable(self, lease_id: int) -> None:
        """Wait until a lease can be renewed again or no longer exists (spec/lease.md K4, K10).

        If the lease has expired, wait for its revocation. Otherwise the lease has a checkpoint (a
        stored remaining TTL), which must first be cleared through Raft."""
        waiter = FutureWaiter()
        if self._lessor.is_expired(lease_id, self._runtime.clock.monotonic()):
            self._lessor.when_ended(lease_id, lambda: waiter.reply(b""))
            # Revoke the lease now to keep this wait short. Renewals of other leases may be queued
            # behind this renewal, in the same stream or at a follower.
            if self._lessor.take_if_due(lease_id, self._runtime.clock.monotonic()):
                self._revoker.revoke_expired(lease_id)
        else:
            request = internal_pb2.LeaseCheckpointRequest()
            request.checkpoints.add(ID=lease_id, remaining_TTL=0)
            self._proposals.propose(Kind.LEASE_CHECKPOINT, request, waiter)
        await waiter.result()

    # -- waiting

    async def _wait_until_primary(self) -> None:
        """Wait until this member manages lease expiry as leader. Raises `NoLeader` on timeout."""
        if self._lessor.is_primary:
            return
        if self._promotion is None:  # shared by all waiters
            self._promotion = asyncio.Event()
            self._lessor.when_primary(self._promotion.set)
        try:
            async with asyncio.timeout(self._runtime.request_timeout_seconds):
                await self._promotion.wait()
        except TimeoutError:
            raise errors.NoLeader from None
        self._promotion = None

    async def _wait_until_applied(self) -> None:
        """Wait until this member has applied all committed Raft entries (spec/lease.md K7, T3)."""
        try:
            async with asyncio.timeout(APPLIED_WAIT_SECONDS_MAX):
                await self._reads.caught_up()
        except TimeoutError:
            raise errors.TimeoutWaitAppliedIndex from None

    def _is_behind(self) -> bool:
        """Whether the cluster may have committed Raft entries that this member hasn't applied."""
        return bool(self._node.observable_commit_index > self._apply_loop.applied_index)

    def _may_be_committed(self, kind: Kind, lease_id: int, after: int) -> bool:
        """Whether a grant or a revocation (`kind`) of a lease may have been committed after the
        Raft index `after`. A `lease_id` of 0 matches all leases.

        This lets a renewal wait only for entries that affect its lease. A stream's renewals are
        answered in order, so if each waited for all entries, the last leases could expire."""
        node = self._node
        if node.observable_commit_index <= after:
            return False
        tag = bytes([kind << 3 | 2])  # the protobuf tag of `kind` (spec/raft-wire.md §3)
        # The ID as a varint, without the tag of its field.
        encoded_id = rpc_pb2.LeaseRevokeRequest(ID=lease_id).SerializeToString()[1:]
        entries = node.storage.slice(after + 1, node.observable_commit_index)
        return any(entry.data.startswith(tag) and encoded_id in entry.data for entry in entries)

    def _permit(self, call: AnyCall | AnyStream, access: str, keys: Sequence[bytes]) -> None:
        if self._authorize is not None:
            try:
                self._authorize(call, access, keys)
            except errors.RequestError as error:
                self._interceptor.log_denial(call, error)
                raise


def _retrieve_error(task: asyncio.Task[bytes]) -> None:
    if not task.cancelled():
        # Retrieve the task's error, because the stream may have ended, and an error that is never
        # retrieved stops the member.
        task.exception()


async def _respond_within_budget(
    call: AnyCall, size: int, respond: Callable[[], Awaitable[bytes]]
) -> bytes:
    """Build a response of about `size` bytes when the memory budget has room for it."""
    account = call.remote.responses
    try:
        await account.reserve(respond, size, call.response_copies)
        return await respond()
    finally:
        account.release(respond)
