"""A member without raft, for tests of gRPC services: proposals are applied in the next loop
iteration.

The lessor, the hub and the transport are real. The clock advances only when a test sets it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio

from kvserver import errors
from kvserver.apply.command import Kind
from kvserver.lease.lessor import Lessor
from kvserver.membership.ids import RequestIds
from kvserver.platform.scheduler import Job, Scheduler
from kvserver.proto import rpc_pb2
from kvserver.rpc.interceptor import error_status
from kvserver.transport import Method, Server
from tests.watch.fakes import FakeHistory, encode_header, new_hub

WAIT_SECONDS = 60.0
"""Timeout that only a hanging test reaches."""


class FakeNode:
    """The part of the Raft node's interface that the gRPC services use."""

    committed = 5
    early_commit_index = 0
    storage: Any = None

    @property
    def observable_commit_index(self) -> int:
        return max(self.committed, self.early_commit_index)


class FakeClock:
    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now


class FakeMember:
    """Stands in for several parts of a member, such as its runtime, leadership and queues."""

    def __init__(self, *, checkpoints: bool = False) -> None:
        self.loop = asyncio.get_running_loop()
        self.clock = FakeClock()
        self.scheduler = Scheduler(self.loop, self.loop.time)
        self.store = FakeHistory()
        self.header = encode_header
        self.hub = new_hub(self.store)
        self.watch_catch_up = Job(self.scheduler.maintenance, self.hub.step)
        self.lessor = Lessor(ttl_min=2, checkpoints=checkpoints)
        self.lessor.promote(self.clock.now, 0.0)
        self.request_ids = RequestIds(9, 0)
        self.node = FakeNode()
        self.applied_index = 5
        self.has_leader = True
        self.is_learner = False
        self.request_timeout_seconds = WAIT_SECONDS
        self.has_room = True
        self.proposed: list[tuple[Kind, Any]] = []
        self.holds_proposals = False
        self.has_stalled = False
        self.late: list[Callable[[], None]] = []
        """Pending applies, which run when a reader waits for all committed entries."""

    def lease_keys(self, lease_id: int) -> list[bytes]:
        return list(self.lessor.keys(lease_id))

    def check_call(self, cost: int, call: Any, identify: Callable[[Any], Any]) -> Any:
        if not self.has_room:
            raise errors.NoSpace
        return identify(call)

    def propose(self, kind: Kind, request: Any, waiter: Any, identity: Any = None) -> None:
        self.proposed.append((kind, request))
        if not self.holds_proposals:
            self.loop.call_soon(self.apply, kind, request, waiter)

    def apply(self, kind: Kind, request: Any, waiter: Any) -> None:
        try:
            body = self._apply(kind, request)
        except errors.RequestError as error:
            waiter.fail(error.code, error.message)
        else:
            waiter.reply(encode_header(self.store.revision) + body)

    def _apply(self, kind: Kind, request: Any) -> bytes:
        now = self.clock.now
        if kind is Kind.LEASE_GRANT:
            ttl = self.lessor.grant(request.ID, request.TTL, now)
            return rpc_pb2.LeaseGrantResponse(ID=request.ID, TTL=ttl).SerializeToString()
        if kind is Kind.LEASE_REVOKE:
            keys = self.lessor.revoke(request.ID)
            if keys:
                self.commit(*((key, None) for key in keys))
            return b""
        assert kind is Kind.LEASE_CHECKPOINT
        for checkpoint in request.checkpoints:
            self.lessor.checkpoint(checkpoint.ID, checkpoint.remaining_TTL, now)
        return b""

    def commit(self, *changes: tuple[bytes, bytes | None]) -> None:
        events = self.store.commit(*changes)
        self.hub.notify(self.store.revision, events)

    def revoke_expired(self, lease_id: int) -> None:
        """Do nothing: the test decides when the revocation is applied."""

    def is_blocked(self, now: float) -> bool:
        return False

    def is_active_leader(self, now: float) -> bool:
        return not self.has_stalled

    async def confirm_leadership(self) -> None:
        await self.caught_up()
        self.has_stalled = False

    async def caught_up(self) -> None:
        for apply in self.late:
            apply()
        self.node.committed = self.applied_index = self.node.observable_commit_index


@asynccontextmanager
async def serving(methods: Iterable[Method], *options: Any) -> AsyncIterator[grpc.aio.Channel]:
    """Serve the methods on a port; returns a client's channel to it, with gRPC's `options`."""
    problems: list[Any] = []

    def handle_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        # grpcio's poller belongs to the loop of an earlier test and sometimes reports that.
        if "PollerCompletionQueue" not in context["message"]:
            problems.append(context)

    asyncio.get_running_loop().set_exception_handler(handle_exception)
    server = Server(methods, error_status=error_status)
    _, port = await server.listen_tcp("127.0.0.1", 0)
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options) as channel:
            yield channel
    finally:
        await server.drain(0)
    assert problems == [], problems


async def until(condition: Callable[[], bool]) -> None:
    """Run the loop until the condition holds."""
    async with asyncio.timeout(WAIT_SECONDS):
        while not condition():  # noqa: ASYNC110 - no event signals the condition
            await asyncio.sleep(0)
