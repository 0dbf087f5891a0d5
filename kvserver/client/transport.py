"""Chooses a member for each call, and keeps the channels and the auth token.

A read goes to the member that answered last; while it is unanswered, it is joined by copies to
each member in turn (hedged_read.py). A write is sent on a connection that has just answered, if
necessary a probe, and again only if it has provably been refused. A connection on which any call
fails or needs a copy is replaced (`Pool`).

Renewals, sign-ins and the checks of a silent member are reads like any other, but have a separate
pool, because gRPC would queue them behind large messages.

The first attempt of an ordinary read is a plain call, which is cheaper but can't be left running.
After it was slow once, reads do without it for a while."""

from __future__ import annotations

import asyncio
import math
import os
import sys
import threading
import weakref
from collections.abc import (
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Hashable,
    Iterable,
    Iterator,
    Mapping,
)
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any, TypeVar

import grpc

from kvserver.client.call_limits import CallLimits
from kvserver.client.config import ClientConfig, Endpoint
from kvserver.client.errors import (
    CLIENT_REJECTED,
    LEADER_CHANGED,
    NO_CONNECTION,
    NO_LEADER,
    NOT_FOR_LEARNER,
    PROPOSAL_DROPPED,
    CallFailed,
    TlsFailed,
    Unavailable,
    is_member_at_fault,
    is_token_expired,
)
from kvserver.client.hedged_read import RETRY_SECONDS, HedgedRead, failure_of
from kvserver.client.stubs import (
    WELL_SECONDS,
    Loop,
    MethodSelector,
    Pool,
    Stubs,
    grpc_loop,
    renewal,
    renewal_at_proxy,
)
from kvserver.client.thread_stacks import DURING_FORKS, IN_CHILD, IN_PARENT, scale_new_stacks
from kvserver.client.tls import explained, may_be_tls
from kvserver.client.waiting import (
    FORK_SECONDS_MAX,
    SECONDS_MAX,
    THREAD_NAME,
    callers,
    forks,
    has_ended,
    in_thread,
    is_blocking,
    monotonic,
    result_of,
    run,
    sleep,
)
from kvserver.errors import Code
from kvserver.proto import rpc_pb2

T = TypeVar("T")
Metadata = tuple[tuple[str, str], ...]

REQUIRE_LEADER = (("hasleader", "true"),)
"""With this metadata, a member without a leader refuses a call instead of holding it."""
SIGN_IN_SECONDS = 3.0
"""The time for signing in, unless the client waits for the cluster."""
PATIENCE_SECONDS_MAX = 15.0
"""The longest wait for a reachable member before the first copy of a read is sent."""
HEDGE_SECONDS = 0.5
"""The delay before a read is sent to the next endpoint. Nearly all responses are faster, and users
don't notice it."""
FAST_SECONDS = 0.02
"""A member that answers within this time isn't compared with others."""
SLOW_SECONDS = 60.0
"""For how long after a slow read all reads are hedged from their start."""
CALL_SECONDS_MIN = 0.05
COPY_SECONDS_MIN = 0.2
CALLS_MAX = 100
"""How many calls of one method an event loop, or the thread of the leases, has in progress."""
CLOSE_SECONDS = 2.0
LEADER_CHANGE_RETRY_SECONDS = 0.1
RECONNECT_SECONDS = 0.2
FAILED_ENDPOINT_SECONDS = 5.0
"""For how long after a failure an endpoint is tried only after all others."""
FAILED_PROBE_SECONDS = 1.0
"""The timeout for checking whether a recently failed endpoint is reachable again. It applies only
if the client has other endpoints."""
UNUSABLE_AFTER_FORK = (
    "gRPC can hang or crash in a child process whose parent had an open watch or AsyncClient, "
    "held a lease or lock, or was in a long call: end them before the fork, or start the child "
    "with `spawn`"
)


class Transport:
    """The connections to one cluster, which are opened on demand. Thread-safe.

    Failed calls raise `CallFailed`. Methods that aren't coroutines may block. A deadline is a time
    of `monotonic`."""

    def __init__(self, config: ClientConfig) -> None:
        self.config = config
        self.is_closed = False
        self._preferred = config.endpoints[0]
        self._failed_until: dict[Endpoint, float] = {}
        self._token: str | None = None
        self._has_signed_in = False
        self._auth_is_off_until = self._slow_until = self._checked_until = 0.0
        self._begin_in_process()
        _transports.add(self)

    def _begin_in_process(self) -> None:
        self._lock = threading.RLock()  # a finalizer may run while it is held
        self._pools: dict[tuple[Endpoint, Loop, bool], Pool] = {}
        self.limits = CallLimits()
        self._sign_in: Future[str | None] | None = None
        self._shared = weakref.WeakValueDictionary[Hashable, Any]()

    def shared(self, kind: Callable[[Transport], T], name: Hashable = None) -> T:
        """Return this transport's only object of a kind and name, which exists while it is in use.
        The kind has a method `stop_if_idle`, which is called before a fork."""
        with self._lock:
            key = kind, name
            found: T | None = self._shared.get(key)
            if found is None:
                found = self._shared[key] = kind(self)
            return found

    async def close(self) -> None:
        if sys.is_finalizing():  # gRPC's threads are frozen, and may hold its locks
            return
        with self._lock:
            self.is_closed = True
            opened, self._pools = self._pools, {}
        for stubs in [stubs for pool in opened.values() for stubs in pool.connections]:
            if (loop := stubs.loop) and (
                not loop.is_running() or loop is asyncio._get_running_loop()
            ):
                await stubs.channel.close()
            elif (closing := stubs.close_soon()) and not loop:
                await has_ended(closing, monotonic() + CLOSE_SECONDS)

    def stubs(self, endpoint: Endpoint) -> Stubs:
        """Return stubs that stay open until `close`. Failures of their calls go unnoticed."""
        return self._pool(endpoint).take()

    def _pool(self, endpoint: Endpoint, loop: Loop = None, is_urgent: bool = False) -> Pool:
        """Return a pool of ordinary channels, or of those of `grpc.aio` for the running loop."""
        if pool := self._pools.get(key := (endpoint, loop, is_urgent)):
            return pool
        with self._lock:
            if self.is_closed:
                raise _closed(endpoint)
            if _is_unusable:
                raise RuntimeError(UNUSABLE_AFTER_FORK)
            for ended in [other for other in self._pools if other[1] and other[1].is_closed()]:
                del self._pools[ended]
            if key not in self._pools:
                self._pools[key] = Pool(partial(Stubs, endpoint, self.config, loop))
            return self._pools[key]

    def _take(
        self, endpoint: Endpoint, select_method: MethodSelector, loop: Loop
    ) -> tuple[Pool, Stubs]:
        pool = self._pool(endpoint, loop, select_method in URGENT)

        def check(stubs: Stubs) -> None:
            request, seconds = rpc_pb2.StatusRequest(), self.config.connect_seconds
            self._start(endpoint, pool, stubs, _status, request, seconds, self._token_metadata())

        if pool.current.has_failed and select_method is not _urgent_status:
            # A second connection may be impossible, for example while DNS is down.
            ordinary = self._pools.get((endpoint, loop, False), pool)
            if not ordinary.current.has_failed:
                check(pool.take())
                pool = ordinary
        return pool, pool.take(check)

    @contextmanager
    def _calling(self, endpoint: Endpoint) -> Iterator[None]:
        """Surround the start of a call, whose channel may be closed meanwhile."""
        try:
            yield
        except (ValueError, grpc.aio.UsageError):
            if self.is_closed:
                raise _closed(endpoint) from None
            raise

    # Calls

    async def read(
        self, select_method: MethodSelector, request: Any, seconds: float
    ) -> tuple[Endpoint, Any]:
        """Send a request that may be repeated to one endpoint after another, and return the first
        one that responds, with its response. An error that all would return is raised at once."""
        deadline = monotonic() + seconds
        send = partial(self._first_response, select_method, request, deadline)
        return await self._in_turn(request, partial(self._when_ready, send, deadline), deadline)

    async def write(self, select_method: MethodSelector, request: Any, seconds: float) -> Any:
        """Send a write to a voter that has a leader. It is executed at most once."""
        deadline = monotonic() + seconds
        send = partial(self._first_acceptance, select_method, request, deadline)
        return await self._in_turn(request, partial(self._when_ready, send, deadline), deadline)

    def _in_turn(
        self, request: Any, call: Callable[[], Awaitable[T]], deadline: float
    ) -> Awaitable[T]:
        """Limit each method separately, so that a call that needs no quorum never waits for one
        that does. Calls to a silent member are overtaken by those that can fail over."""
        kind = type(request), isinstance(request, rpc_pb2.RangeRequest) and request.serializable
        return self.limits.request(kind, CALLS_MAX, call, deadline, self._has_working_endpoint)

    async def send_to(
        self,
        endpoint: Endpoint,
        select_method: MethodSelector,
        request: Any,
        seconds: float,
        *,
        is_write: bool = False,
    ) -> Any:
        """Send a request to one endpoint, at most once."""
        deadline = monotonic() + seconds
        send = partial(self._call, endpoint, select_method, request, deadline, is_write=is_write)
        try:
            return await self.with_token(send, deadline)
        except Unavailable as failure:
            raise await self._explained({endpoint: failure}, deadline) from None

    def start_call(
        self,
        endpoint: Endpoint,
        select_method: MethodSelector,
        request: Any,
        seconds: float,
        metadata: Metadata = (),
        loop: Loop = None,
        *,
        is_probe: bool = False,
    ) -> Any:
        """Start a call to one endpoint and return gRPC's future, or a task of `loop`. A probe only
        checks the member and gives the user no data, so it may run as the certificate's user."""
        if not is_probe:
            metadata = self._as_user(metadata)
        pool, stubs = self._take(endpoint, select_method, loop)
        return self._start(endpoint, pool, stubs, select_method, request, seconds, metadata)

    def _start(
        self,
        endpoint: Endpoint,
        pool: Pool,
        stubs: Stubs,
        select_method: MethodSelector,
        request: Any,
        seconds: float,
        metadata: Metadata,
    ) -> Any:
        method = select_method(stubs)

        async def on_loop() -> Any:
            return await method(request, timeout=seconds, metadata=metadata)

        with self._calling(endpoint):
            if stubs.loop:
                call = stubs.loop.create_task(on_loop())
            else:
                call = method.future(request, timeout=seconds, metadata=metadata)
        call.add_done_callback(partial(self._release, pool, stubs))
        return call

    def _release(self, pool: Pool, stubs: Stubs, ended: Any) -> None:
        # The exception is always retrieved, or asyncio would log it.
        is_cancelled = ended is None or ended.cancelled() or (ended.exception() and self.is_closed)
        pool.release(stubs, None if is_cancelled else failure_of(ended), is_cancelled)

    def stream(
        self,
        endpoint: Endpoint,
        select_method: MethodSelector,
        requests: Any,
        seconds: float | None,
        metadata: Metadata = (),
    ) -> Any:
        """Start a streaming call to `endpoint` and return gRPC's response iterator. `requests` is
        one request or an iterator of requests. The iterator raises gRPC's errors."""
        metadata = self._as_user((*self.metadata(), *metadata))
        pool, stubs = self._take(endpoint, select_method, None)
        with self._calling(endpoint):
            call = select_method(stubs)(requests, timeout=seconds, metadata=metadata)
        weak = weakref.ref(call)  # gRPC cancels a stream that is no longer referenced
        if not call.add_callback(lambda: self._release(pool, stubs, weak())):
            self._release(pool, stubs, call)
        return call

    async def _call(
        self,
        endpoint: Endpoint,
        select_method: MethodSelector,
        request: Any,
        deadline: float,
        metadata: Metadata,
        is_write: bool = False,
    ) -> Any:
        """Make one call in the cheapest way: without a thread, a task or a future."""
        pool, stubs = self._take(endpoint, select_method, loop := grpc_loop())
        method, seconds = select_method(stubs), _left(deadline)
        try:
            if loop:
                response = await method(request, timeout=seconds, metadata=metadata)
            elif is_blocking.get():
                response = method(request, timeout=seconds, metadata=metadata)
            else:
                response = await result_of(
                    method.future(request, timeout=seconds, metadata=metadata)
                )
        except grpc.RpcError as error:
            failure = CallFailed.from_rpc(error, str(endpoint), is_write=is_write)
            pool.release(stubs, failure)
            raise failure from None
        except (ValueError, grpc.aio.UsageError):
            if self.is_closed:
                raise _closed(endpoint) from None
            raise
        except BaseException as cause:
            # `grpc.aio` cancels the calls of a closed channel.
            task = isinstance(cause, asyncio.CancelledError) and asyncio.current_task()
            if self.is_closed and task and not task.cancelling():
                raise _closed(endpoint, is_sent_write=is_write) from None
            if monotonic() >= stubs.well_until:  # the caller's timeouts may be shorter than ours
                stubs.fail()
            self._suspect(endpoint, request, cause)
            pool.release(stubs, None, is_cancelled=True)
            if task:  # `grpc.aio` drops anyio's exception, which is raised again here
                await asyncio.sleep(0)
            raise
        pool.release(stubs, None)
        return response

    async def _first_response(
        self,
        select_method: MethodSelector,
        request: Any,
        deadline: float,
        metadata: Metadata,
        skipped: Collection[Endpoint] = (),
    ) -> tuple[Endpoint, Any]:
        hedged = partial(self._hedged, select_method, request, deadline, metadata)
        first = self._preferred
        is_suspect = monotonic() < self._slow_until or self._has_failed(first)
        if skipped or is_suspect or select_method in URGENT:
            return await hedged(self._in_order(skipped), {})
        limit = min(deadline, monotonic() + self._first_attempt_seconds(deadline))
        try:
            return first, await self._call(first, select_method, request, limit, metadata)
        except CallFailed as error:
            if not is_member_at_fault(failure := error):
                raise
        is_slow = failure.code is Code.DEADLINE_EXCEEDED and limit < deadline
        if is_slow:
            self._slow_until = monotonic() + SLOW_SECONDS
        if monotonic() < deadline and (is_slow or failure.message == LEADER_CHANGED):
            return await hedged([*self._in_order([first]), first], {})
        self._mark_failed(first)
        return await hedged(self._in_order([first]), {first: failure})

    def _first_attempt_seconds(self, deadline: float) -> float:
        if len(self.config.endpoints) > 1:
            return HEDGE_SECONDS
        if not self.config.waits_for_ready:
            return math.inf
        # Only a new connection can be tried, so a busy member gets more time.
        return max(HEDGE_SECONDS, min(_left(deadline) / 10, PATIENCE_SECONDS_MAX))

    async def _hedged(
        self,
        select_method: MethodSelector,
        request: Any,
        deadline: float,
        metadata: Metadata,
        endpoints: list[Endpoint],
        failures: dict[Endpoint, CallFailed],
    ) -> tuple[Endpoint, Any]:
        loop, is_patient, preferred = grpc_loop(), self._is_patient(deadline), self._preferred
        latest: dict[Endpoint, tuple[Any, Stubs]] = {}

        def give_up(endpoint: Endpoint) -> None:
            call, stubs = latest.pop(endpoint)
            if call.cancelled() or not call.done():
                stubs.fail()

        def start(endpoint: Endpoint) -> Any:
            if endpoint in latest:
                give_up(endpoint)
            (pool, stubs), seconds = self._take(endpoint, select_method, loop), _left(deadline)
            if select_method is _status and not is_patient:
                seconds = min(seconds, self._probe_seconds(endpoint))
            call = self._start(endpoint, pool, stubs, select_method, request, seconds, metadata)
            latest[endpoint] = call, stubs
            return call

        needs_probes = select_method not in CHEAP and len(self.config.endpoints) > 1
        read = HedgedRead(
            endpoints,
            start,
            hedge_seconds=0.0 if all(map(self._has_failed, endpoints)) else HEDGE_SECONDS,
            probe=partial(self._probe, loop=loop) if needs_probes else None,
            pauses=self._pauses(select_method, deadline),
            is_patient=is_patient,
            deadline=deadline,
        )
        try:
            while not (failures and monotonic() >= deadline) and (outcome := await read.next()):
                endpoint, call = outcome
                if self.is_closed:
                    raise _closed(endpoint)
                failed = failure_of(call, endpoint)
                if not failed or not is_member_at_fault(failed):
                    if self._preferred in (preferred, endpoint):  # no newer choice is undone
                        self._failed_until.pop(endpoint, None)
                        self._preferred = endpoint
                    del latest[endpoint]
                    if failed:
                        raise failed
                    return endpoint, call.result()
                failures.pop(endpoint, None)
                failures[endpoint] = failed
                if failed.message == LEADER_CHANGED:
                    read.retry(endpoint, LEADER_CHANGE_RETRY_SECONDS)
                else:
                    self._mark_failed(endpoint)
                    if is_patient:
                        read.retry(endpoint, HEDGE_SECONDS, is_optional=True)
        except BaseException as cause:
            for endpoint in latest:
                self._suspect(endpoint, request, cause)
            raise
        finally:
            read.close()
            for endpoint in [*latest]:
                give_up(endpoint)
        raise await self._explained(failures, deadline) if failures else self.unavailable()

    def _pauses(self, select_method: MethodSelector, deadline: float) -> Iterable[float]:
        """Return the seconds between the copies of a read. Cheap ones reach every member several
        times, because a follower may have passed the first to a frozen leader."""
        if select_method is _status and not self._is_patient(deadline):
            return ()
        if select_method in CHEAP:
            seconds = min(_left(deadline) / 4, RETRY_SECONDS) / len(self.config.endpoints)
            return (max(seconds, COPY_SECONDS_MIN) * 1.1**number for number in count())
        seconds = min(_left(deadline) / 2, PATIENCE_SECONDS_MAX)
        # A lease may depend on a later sign-in. Copies of the first would add to a mass start.
        if select_method is _authenticate and self._has_signed_in:
            seconds = 0.0
        return (max(seconds, RETRY_SECONDS) * 2**number for number in count())

    def _is_patient(self, deadline: float) -> bool:
        """Whether only the caller's deadline ends the wait for a silent member."""
        return self.config.waits_for_ready and deadline < math.inf

    async def _first_acceptance(
        self, select_method: MethodSelector, request: Any, deadline: float, metadata: Metadata
    ) -> Any:
        """Send a write to one endpoint after another, for as long as they refuse it."""
        refusals: dict[Endpoint, CallFailed] = {}
        while True:
            endpoint = self._preferred
            if refusals or monotonic() >= self._pool(endpoint, grpc_loop()).current.well_until:
                try:
                    endpoint = await self.reachable(refusals, deadline)
                except Unavailable:
                    are_learners = all(f.message == NOT_FOR_LEARNER for f in refusals.values())
                    if are_learners and {*refusals} != {*self.config.endpoints}:
                        raise
                    raise await self._explained(refusals, deadline) from None
            try:
                return await self._call(
                    endpoint, select_method, request, deadline, metadata + REQUIRE_LEADER, True
                )
            except CallFailed as failure:
                if is_member_at_fault(failure):
                    self._mark_failed(endpoint)
                if not failure.message.startswith((NO_CONNECTION, NO_LEADER, NOT_FOR_LEARNER)):
                    raise
                refusals[endpoint] = CallFailed(
                    failure.code, failure.message, failure.endpoint, was_sent=False
                )

    async def _when_ready(self, send: Callable[[Metadata], Awaitable[T]], deadline: float) -> T:
        """Repeat `send` until the deadline while there is no leader, and with `waits_for_ready`
        also while no member answers."""
        while True:
            try:
                return await self.with_token(send, deadline)
            except Unavailable as failure:
                may_recover = failure.message == NO_LEADER or (
                    self.config.waits_for_ready
                    and not (isinstance(failure, TlsFailed) and failure.affects_all)
                )
                if not may_recover or monotonic() + RECONNECT_SECONDS >= deadline:
                    raise
            await sleep(RECONNECT_SECONDS)

    async def _explained(
        self, failures: Mapping[Endpoint, CallFailed], deadline: float
    ) -> CallFailed:
        """Choose the most telling of some failures: a TLS problem, or else the last one."""
        found = []
        for endpoint, failure in failures.items():
            if may_be_tls(endpoint, failure):
                cause = in_thread(partial(explained, self.config, endpoint, failure))
                failure = cause.result() if await has_ended(cause, deadline) else failure
            found.append(failure)
        if tls := [failure for failure in found if isinstance(failure, TlsFailed)]:
            # A proxy that can't reach its member closes a connection in the same way.
            pools = [*self._pools.values()]
            is_in_doubt = tls[0].message == CLIENT_REJECTED and any(p.has_answered for p in pools)
            tls[0].affects_all = len(tls) >= len({*self.config.endpoints}) and not is_in_doubt
            return tls[0]
        are_alike = len(found) > 1 and len({failure.reason for failure in found}) == 1
        if are_alike and all(failure.message.startswith(NO_CONNECTION) for failure in found):
            tried = ", ".join(sorted(map(str, failures)))
            return CallFailed(Code.UNAVAILABLE, found[-1].message, tried, was_sent=False)
        ranks = {NO_LEADER: 1, NOT_FOR_LEARNER: -1}  # waiting helps with the first
        return max(reversed(found), key=lambda failure: ranks.get(failure.message, 0))

    # Endpoints

    async def reachable(
        self, skipped: Collection[Endpoint] = (), deadline: float = math.inf
    ) -> Endpoint:
        """Return an endpoint that responds to a probe, if possible the last working one."""
        if len(self.config.endpoints) == 1 and not self._is_patient(deadline):
            deadline = min(deadline, monotonic() + self.config.connect_seconds)
        request, metadata = rpc_pb2.StatusRequest(), self._token_metadata()
        try:
            return (await self._first_response(_status, request, deadline, metadata, skipped))[0]
        except CallFailed as failure:
            if self.is_closed or isinstance(failure, TlsFailed):
                raise
            if is_member_at_fault(failure):
                raise self.unavailable(f"no endpoint answers: {failure.message}") from None
            # A rejection is an answer too.
            return next(e for e in self.config.endpoints if str(e) == failure.endpoint)

    def reachable_endpoints(self) -> Iterator[Endpoint]:
        """Yield each endpoint that responds to a probe. Raises `Unavailable` if none does."""
        found = [run(self.reachable())]
        with suppress(Unavailable):
            while True:
                yield found[-1]
                found.append(run(self.reachable(found)))

    def has_better_than(self, endpoint: Endpoint, key: bytes) -> bool:
        """Whether a linearizable read of `key` fails at the endpoint and not at another one. An
        etcd whose disk hangs still answers all requests that need no quorum. If all fail, the link
        may be busy; gRPC's keepalive, which sees each byte that arrives, then decides."""
        request = rpc_pb2.RangeRequest(key=key, count_only=True)
        seconds = self.config.connect_seconds
        if {*self.config.endpoints} <= {endpoint}:
            return False
        if _is_answered(self.send_to(endpoint, _urgent_range, request, seconds)):
            return False
        deadline = monotonic() + seconds
        send = partial(self._first_response, _urgent_range, request, deadline, skipped=[endpoint])
        return _is_answered(self.with_token(send, deadline))

    def unavailable(self, text: str = "no endpoint answers") -> CallFailed:
        """The error for a request that wasn't sent to any endpoint."""
        tried = ", ".join(map(str, self.config.endpoints))
        return CallFailed(Code.UNAVAILABLE, text, tried, was_sent=False)

    def use_endpoints(self, endpoints: tuple[Endpoint, ...]) -> None:
        """Send later calls to these addresses of the same cluster."""
        self.config = replace(self.config, endpoints=endpoints)
        if self._preferred not in endpoints:
            self._preferred = endpoints[0]

    def stream_failed(self, endpoint: Endpoint) -> None:
        """Try this endpoint last for some seconds, and on another connection."""
        self._mark_failed(endpoint)
        if pool := self._pools.get((endpoint, None, False)):
            pool.current.fail()

    def _read_seconds(self, endpoint: Endpoint, key: bytes) -> float:
        """Time the faster of two linearizable reads, because the first may have to connect. Return
        infinity if one fails."""
        request, fastest = rpc_pb2.RangeRequest(key=key, count_only=True), math.inf
        for _ in range(2):
            began_at, limit = monotonic(), self.config.connect_seconds
            if not _is_answered(self.send_to(endpoint, _urgent_range, request, limit)):
                return math.inf
            fastest = min(fastest, monotonic() - began_at)
        return fastest

    def _suspect(self, endpoint: Endpoint, request: Any, cause: BaseException) -> None:
        """After an interrupted call, look in the background for a member that is twice as fast. The
        caller's own timeout may end each call before this client would fail over."""

        def check() -> None:
            key = getattr(request, "key", b"") or b"\0"
            seconds = self._read_seconds(endpoint, key)
            for other in self._in_order([endpoint]) if seconds > FAST_SECONDS else ():
                if self._read_seconds(other, key) < seconds / 2:
                    self._mark_failed(endpoint)
                    self._preferred = other
                    return

        if isinstance(cause, CallFailed | GeneratorExit | KeyboardInterrupt | SystemExit):
            return
        if len(self.config.endpoints) > 1 and monotonic() >= self._checked_until:
            self._checked_until = monotonic() + self.config.connect_seconds
            with suppress(RuntimeError):  # the interpreter exits
                in_thread(check)

    def _mark_failed(self, endpoint: Endpoint) -> None:
        self._failed_until[endpoint] = monotonic() + FAILED_ENDPOINT_SECONDS

    def _has_failed(self, endpoint: Endpoint) -> bool:
        return self._failed_until.get(endpoint, 0.0) > monotonic()

    def _has_working_endpoint(self) -> bool:
        return not all(map(self._has_failed, self.config.endpoints))

    def _in_order(self, skipped: Collection[Endpoint]) -> list[Endpoint]:
        """List the endpoints: the last working one first, and recently failed ones last."""
        endpoints, preferred = self.config.endpoints, self._preferred
        first = endpoints.index(preferred) if preferred in endpoints else 0
        rotated = endpoints[first:] + endpoints[:first]
        return sorted((e for e in rotated if e not in skipped), key=self._has_failed)

    def _probe(self, endpoint: Endpoint, loop: Loop = None) -> Any:
        """Start a Status call to check whether `endpoint` is reachable, and return its future."""
        request, seconds = rpc_pb2.StatusRequest(), self._probe_seconds(endpoint)
        metadata = self._token_metadata()
        return self.start_call(
            endpoint, _urgent_status, request, seconds, metadata, loop, is_probe=True
        )

    def _probe_seconds(self, endpoint: Endpoint) -> float:
        if len(self.config.endpoints) > 1 and self._has_failed(endpoint):
            return min(self.config.connect_seconds, FAILED_PROBE_SECONDS)
        return self.config.connect_seconds

    # Authentication

    def metadata(self, *, signs_in: bool = True) -> Metadata:
        """Return the gRPC metadata with the auth token. If there is no token yet and `signs_in` is
        set, log in first, which needs a quorum."""
        if signs_in and self.config.user and not self._token_metadata():
            return run(self._signed_in(math.inf))
        return self._token_metadata()

    def forget_token(self) -> None:
        """Discard the auth token, so that the next call logs in again."""
        with self._lock:
            self._token = self._sign_in = None
            self._auth_is_off_until = 0.0

    async def with_token(
        self, send: Callable[[Metadata], Awaitable[T]], deadline: float = math.inf
    ) -> T:
        """Call `send`, and again with a new auth token for as long as the member rejects the old
        one, which each change of a user or role can cause. That is safe for writes too, because a
        rejected request wasn't executed. Raises `Unavailable` at the deadline."""
        if self.config.token or not self.config.user:
            return await send(self._token_metadata())
        limit = deadline if deadline < math.inf else monotonic() + self.config.timeout_seconds
        for rejections in count():
            metadata = self._token_metadata()
            if not metadata and monotonic() >= self._auth_is_off_until:
                metadata = await self._signed_in(deadline)
            try:
                return await send(self._as_user(metadata))
            except CallFailed as error:
                if not is_token_expired(error):
                    raise
                with self._lock:
                    if metadata == self._token_metadata():  # no other call has replaced it
                        self._token, self._auth_is_off_until = None, 0.0
                pause = min(rejections * 0.02, 1.0)
                if rejections and monotonic() + pause + RECONNECT_SECONDS >= limit:
                    raise Unavailable(
                        Code.UNAVAILABLE, error.message, error.endpoint, was_sent=False
                    ) from None
            await sleep(pause)
        raise AssertionError

    def _as_user(self, metadata: Metadata) -> Metadata:
        """Keep a user's call that has no token from running as the client certificate's user.
        Members ignore the certificate of a call with the gateway's header. An invalid token would
        do the same, but older etcd releases reject it even while authentication is off."""
        if self.config.user and self.config.tls_certificate and "token" not in dict(metadata):
            return (*metadata, ("grpcgateway-accept", "*/*"))
        return metadata

    def _token_metadata(self) -> Metadata:
        token = self.config.token or self._token
        return (("token", token),) if token else ()

    async def _signed_in(self, deadline: float) -> Metadata:
        """Wait for a sign-in, and start one unless one is running. A member checks only a few
        passwords per second, so concurrent calls would time out if each of them signed in."""
        with self._lock:
            if metadata := self._token_metadata():
                return metadata
            if self._sign_in is None or self._sign_in.done():
                self._sign_in = in_thread(partial(self._authenticate, deadline))
            sign_in = self._sign_in
        if not await has_ended(sign_in, deadline):
            raise self.unavailable("signing in takes too long")
        return (("token", token),) if (token := sign_in.result()) else ()

    def _authenticate(self, needed_by: float) -> str | None:
        """Log in at any member and return the auth token, which all members accept; None while
        authentication is off."""
        request = rpc_pb2.AuthenticateRequest(
            name=self.config.user or "", password=self.config.password or ""
        )
        deadline = monotonic() + SIGN_IN_SECONDS + HEDGE_SECONDS * len(self.config.endpoints)
        if self.config.waits_for_ready:  # later calls may wait for the same sign-in
            usual = monotonic() + min(self.config.timeout_seconds, SECONDS_MAX)
            deadline = max(deadline, usual, needed_by if needed_by < math.inf else 0.0)
        try:
            _, response = run(self._first_response(_authenticate, request, deadline, ()))
            self._has_signed_in = True
        except CallFailed as error:
            if error.message == PROPOSAL_DROPPED:  # etcd is transferring its leadership
                raise self.unavailable(error.message) from None
            if "authentication is not enabled" not in error.message:
                raise
            self._auth_is_off_until = monotonic() + WELL_SECONDS
            return None
        token = self._token = str(response.token)
        return token


def _authenticate(stubs: Stubs) -> Any:
    return stubs.auth.Authenticate


def _status(stubs: Stubs) -> Any:
    """Select the method of a probe that checks the connection for ordinary calls."""
    return stubs.maintenance.Status


def _urgent_status(stubs: Stubs) -> Any:
    return stubs.maintenance.Status


def _urgent_range(stubs: Stubs) -> Any:
    return stubs.kv.Range


URGENT = frozenset({renewal, renewal_at_proxy, _authenticate, _urgent_status, _urgent_range})
CHEAP = frozenset({renewal, renewal_at_proxy, _status, _urgent_range})


def _is_answered(call: Coroutine[Any, Any, object]) -> bool:
    try:
        run(call)
    except CallFailed as failure:
        return not is_member_at_fault(failure)
    return True


def _left(deadline: float) -> float:
    return max(deadline - monotonic(), CALL_SECONDS_MIN)


def _closed(endpoint: Endpoint, *, is_sent_write: bool = False) -> CallFailed:
    text = "the client is closed"
    return CallFailed(
        Code.CANCELLED, text, str(endpoint), was_sent=is_sent_write, is_write=is_sent_write
    )


_transports = weakref.WeakSet[Transport]()
_inherited: list[object] = []
_is_unusable = False


def _before_fork() -> None:
    """Hold back new calls, wait for running ones, end the threads that only wait for more work, and
    close the connections if that has succeeded. gRPC skips its own preparation for a fork if
    another thread is in a call, and in older releases an inherited connection can break the
    child's."""
    forking, deadline = threading.get_ident(), monotonic() + FORK_SECONDS_MAX
    while not _is_unusable and monotonic() < deadline:
        forks[forking] = False  # no call begins during the check
        has_calls = callers or any(thread.name == THREAD_NAME for thread in threading.enumerate())
        in_use = [transport for transport in _transports if not transport.is_closed]
        pools = [item for transport in in_use for item in transport._pools.copy().items()]
        stubs = [found for _, pool in pools for found in pool.connections]
        shared = [part for transport in in_use for part in [*transport._shared.values()]]
        if any(loop for (_, loop, _), _ in pools) or not all(
            part.stop_if_idle() for part in shared
        ):
            break
        if not has_calls and not any(found.has_background_calls for found in stubs):
            if not stubs:
                return
            for transport in in_use:
                transport._pools = {}
            for found in stubs:
                found.close_soon()
        forks[forking] = True
        threading.Event().wait(0.002)
    forks[forking] = True
    scale_new_stacks(next(DURING_FORKS))


def _after_fork_in_parent() -> None:
    if forks.pop(threading.get_ident(), False) and not any([*forks.values()]):
        scale_new_stacks(IN_PARENT)


def _after_fork() -> None:
    """Give a child process new connections. Inherited ones are kept: closing them hangs."""
    global _is_unusable
    is_in_use = _is_unusable or any(
        transport._shared for transport in _transports if not transport.is_closed
    )
    _is_unusable = forks.get(threading.get_ident(), is_in_use)  # uWSGI may call only this hook
    if any(forks.values()):
        scale_new_stacks(IN_CHILD)
    forks.clear()
    callers.clear()
    for transport in _transports:
        _inherited.append((transport._pools, [*transport._shared.values()]))
        transport._begin_in_process()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(
        before=_before_fork,
        after_in_parent=_after_fork_in_parent,
        after_in_child=_after_fork,
    )
