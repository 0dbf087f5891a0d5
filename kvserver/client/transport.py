"""Sends a client's calls, repeats those that may be repeated, and keeps the auth token.

Calls go to one member, the *current member*. If it fails, the monitor (monitor.py) chooses another
member; this is called a *move*. Whether a call is repeated depends on its kind:

- A read is sent again if the member fails, or after a move.
- A write is sent only to a member that has recently shown that it has a quorum. It is sent again
  only if the error proves that the write wasn't executed.
- A lease renewal, a check of a lock or a sign-in is sent again at intervals, without cancelling the
  earlier calls. The first response is used."""

from __future__ import annotations

import asyncio
import math
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable, Hashable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from copy import copy
from functools import partial
from itertools import count
from typing import Any, TypeVar

import grpc

from kvserver.client import forks
from kvserver.client.channels import Channels, CurrentChannel, Route
from kvserver.client.config import ClientConfig, Endpoint
from kvserver.client.errors import (
    MOVED,
    NO_CONNECTION,
    NO_LEADER,
    NOT_FOR_LEARNER,
    OTHER_CLUSTER,
    PROPOSAL_DROPPED,
    CallFailed,
    Denied,
    TlsFailed,
    Unavailable,
    client_closed,
    failure_of,
    is_auth_revision_old,
    is_member_at_fault,
    is_token_expired,
    is_unreachable,
    no_answer,
)
from kvserver.client.monitor import (
    FRESH_SECONDS,
    IDENTIFY,
    LATE_SECONDS,
    PROBE_SECONDS,
    TICK_SECONDS,
    Health,
    KnownCluster,
    Monitor,
    PendingCall,
)
from kvserver.client.semaphores import Semaphores
from kvserver.client.stubs import (
    REQUIRE_LEADER,
    MethodSelector,
    Stubs,
    grpc_loop,
    lock_check,
    renewal,
    renewal_at_proxy,
)
from kvserver.client.tls import explained, may_be_tls_failure
from kvserver.client.waiting import (
    SECONDS_MAX,
    Inbox,
    has_ended,
    in_thread,
    is_blocking,
    monotonic,
    result_of,
    run,
    running_loop,
    sleep,
)
from kvserver.errors import Code
from kvserver.proto import rpc_pb2

T = TypeVar("T")
Metadata = tuple[tuple[str, str], ...]

REFUSALS = (NO_CONNECTION, NO_LEADER, NOT_FOR_LEARNER)
"""The beginnings of errors that prove that a write wasn't executed, so it can be sent again."""
SIGN_IN_SECONDS = 4.0
"""The timeout of a sign-in. With `waits_for_ready`, the client's timeout applies if longer."""
RESEND_SECONDS = 3.0
"""How often an unanswered sign-in is sent again. A renewal is sent again at least this often."""
RETRY_SECONDS = 0.2
CALL_SECONDS_MIN = 0.05
CALLS_MAX = 100
"""The limit for concurrent calls of one method. It applies to each event loop, and to the thread
that renews leases."""
CLOSE_SECONDS = 2.0


class Transport:
    """The connections to one cluster, which are opened on demand. Thread-safe.

    Failed calls raise `CallFailed`. Methods that aren't coroutines may block. A deadline is a time
    of `monotonic`."""

    def __init__(self, config: ClientConfig) -> None:
        self._known = KnownCluster(config.follows_any_cluster)
        self._auth_is_off_until = 0.0
        self._begin_in_process(config)
        forks.register(self)

    def _begin_in_process(self, config: ClientConfig) -> None:
        # The lock is reentrant, because a finalizer may use it in a thread that already holds it.
        self._lock = threading.RLock()
        self._channels = Channels(config, is_usable=forks.is_grpc_usable)
        self.monitor = Monitor(self._channels, self._known)
        self.semaphores = Semaphores()
        self._sign_in: Future[str | None] | None = None
        self._shared = weakref.WeakValueDictionary[Hashable, Any]()

    @property
    def config(self) -> ClientConfig:
        return self._channels.config

    @property
    def endpoint(self) -> Endpoint:
        """The current member."""
        return self._channels.endpoint

    @property
    def is_closed(self) -> bool:
        return self._channels.is_closed

    def shared(self, kind: Callable[[Transport], T], name: Hashable = None) -> T:
        """Return a helper object that the users of this transport share, such as the `Keeper`.

        There is one object for each `kind` and `name`. It is created with `kind(self)`, and exists
        while a caller refers to it. Its method `stop_if_idle` is called before a fork."""
        with self._lock:
            key = kind, name
            instance: T | None = self._shared.get(key)
            if instance is None:
                instance = self._shared[key] = kind(self)
            return instance

    async def close(self) -> None:
        if sys.is_finalizing():  # gRPC's threads are frozen, and may hold its locks
            return
        self._channels.is_closed = True
        self.monitor.stop_if_idle()
        for stubs in self._channels.remove_all():
            loop = stubs.loop
            if loop and (loop is running_loop() or not loop.is_running()):
                stubs.is_closed = True
                await stubs.channel.close()
            elif closing := stubs.close_soon():
                await has_ended(closing, monotonic() + CLOSE_SECONDS)

    def use_endpoints(self, endpoints: tuple[Endpoint, ...]) -> None:
        """Send later calls to these addresses of the same cluster."""
        self._channels.use_endpoints(endpoints)

    def unavailable(self, text: str = "no endpoint answers") -> CallFailed:
        """Return the error for a request that wasn't sent to any endpoint."""
        tried = ", ".join(map(str, self.config.endpoints))
        return CallFailed(Code.UNAVAILABLE, text, tried, was_sent=False)

    # Forks (forks.py)

    @property
    def has_channels(self) -> bool:
        return bool(self._channels.opened)

    @property
    def has_shared_parts(self) -> bool:
        return bool(self._shared) and not self.is_closed

    def stop_if_idle(self) -> bool:
        """Return False if the client is in use. Otherwise begin to stop its threads and close its
        channels, and return True."""
        if self.is_closed:
            return True
        if self.monitor.has_callers or any(stubs.loop for stubs in self._channels.opened.copy()):
            return False
        if not all(part.stop_if_idle() for part in [*self._shared.values()]):
            return False
        self.monitor.stop_if_idle()
        for stubs in self._channels.opened.copy():
            if not stubs.calls:
                self._channels.retire(stubs)
        return True

    def begin_in_child(self) -> object:
        """Give the transport new channels and helpers in a forked child process. Return the
        parent's objects, which the caller keeps so that the child doesn't free them."""
        channels = self._channels
        inherited = channels, [*self._shared.values()]
        self._begin_in_process(channels.config)
        self._channels.is_closed = channels.is_closed
        return inherited

    # Calls to the current member

    async def read(self, select_method: MethodSelector, request: Any, seconds: float) -> Any:
        """Send a request that is safe to repeat, and return its response. Raises `Unavailable` if
        no member serves it within `seconds`."""
        deadline = monotonic() + seconds
        if select_method in (renewal, renewal_at_proxy, lock_check):
            # Resending more often would overload a client that has many leases.
            interval = min(max(seconds / 3, LATE_SECONDS), RESEND_SECONDS)
            send = partial(self._resend, select_method, request, deadline, interval)
        else:
            send = partial(self._call, CurrentChannel.READS, select_method, request, deadline)
        send = partial(self._with_failover, send, deadline)
        send = partial(self._read_unless_behind, send, request, deadline)
        return await self._send_limited(request, send, deadline)

    async def write(
        self, select_method: MethodSelector, request: Any, seconds: float, extra: Metadata = ()
    ) -> Any:
        """Send a write with `extra` metadata. It is executed at most once. Raises `Unavailable` if
        no member accepts it within `seconds`, and `OutcomeUnknown` if its response is lost."""
        deadline = monotonic() + seconds
        send = partial(self._write_until_accepted, select_method, request, deadline, extra)
        return await self._send_limited(request, send, deadline)

    def reachable(self, deadline: float = math.inf) -> Endpoint:
        """Check the current member, and return its endpoint or that of its replacement. A member
        with a quorum is preferred. Raises `Unavailable` if no member answers."""
        result = run(self.monitor.check(deadline))
        if result is None or result.health is Health.NO_ANSWER:
            raise self._last_failure()
        return self.endpoint

    def check_idle_watch(self, watched_key: bytes) -> None:
        """Start a check of the current member. Also replace an expired auth token, because a client
        that only watches makes no call that would replace it.

        The check reads `watched_key`, because the user is known to have permission for that key."""
        self._known.readable_key = watched_key or self._known.readable_key
        if self.monitor.is_token_rejected and self.config.user and not self.config.token:
            self.monitor.is_token_rejected = False
            with self._lock:
                last = self._sign_in
                if last is None or (last.done() and not isinstance(last.exception(), Denied)):
                    self._known.token = None
                    self._sign_in = in_thread(partial(self._authenticate, math.inf))
                    return
        self.monitor.request_check()

    def keep_connections_open(self) -> None:
        """Send a small request on each connection to the current member, and ignore the results.

        Call this every `KEEP_OPEN_SECONDS` while a lease is held. Otherwise idle connections are
        closed, and the next renewal or guarded write depends on DNS."""

        def use(stubs: Stubs) -> None:
            with suppress(CallFailed), self._converting_closed_errors(stubs):
                if stubs.loop:
                    stubs.kv.Txn(IDENTIFY, timeout=PROBE_SECONDS)
                else:
                    self._start(stubs, lambda s: s.kv.Txn, IDENTIFY, PROBE_SECONDS, ())

        for stubs in self._channels.current():
            if stubs.loop is None:
                use(stubs)
            elif stubs.loop.is_running():
                with suppress(RuntimeError):  # the loop has just been closed
                    stubs.loop.call_soon_threadsafe(use, stubs)

    async def _send_limited(
        self, request: Any, send: Callable[[Metadata], Awaitable[T]], deadline: float
    ) -> T:
        """Call `send` when fewer than `CALLS_MAX` similar calls are in progress.

        Each method and member has a separate semaphore. So a call that needs no quorum doesn't wait
        behind calls that need one, and no call waits behind calls to a failed member."""
        is_serializable = getattr(request, "serializable", False)
        # The number of moves stands for the current member.
        name = type(request), is_serializable, self._channels.moves
        call = partial(self._send_when_ready, send, deadline)
        # Start no call in the last fifth of its timeout, because a write that times out has an
        # unknown outcome.
        start_by = deadline - (deadline - monotonic()) / 5
        return await self.semaphores.run(name, CALLS_MAX, call, start_by)

    async def _send_when_ready(
        self, send: Callable[[Metadata], Awaitable[T]], deadline: float
    ) -> T:
        """Sign in and call `send`. With `waits_for_ready`, repeat that while no member answers."""
        while True:
            try:
                return await self.with_token(send, deadline)
            except Unavailable as failure:
                is_permanent = isinstance(failure, TlsFailed) and failure.affects_all
                if (
                    is_permanent
                    or not self.config.waits_for_ready
                    or _is_too_late_to_retry(deadline)
                ):
                    raise
            await sleep(RETRY_SECONDS)

    async def _read_unless_behind(
        self,
        send: Callable[[Metadata], Awaitable[T]],
        request: Any,
        deadline: float,
        metadata: Metadata,
    ) -> T:
        """Send a read. If its revision is too low, check the member, and repeat the read once.

        The check decides, because a caching proxy returns old revisions for current values."""
        revision_seen = self._known.revision
        response = await send(metadata)
        if not _is_behind(request, response, revision_seen):
            return response
        result = await self.monitor.check(deadline)
        if result is None or result.failure:
            raise self._last_failure()
        return await send(metadata)

    async def _with_failover(
        self, send: Callable[[Metadata], Awaitable[T]], deadline: float, metadata: Metadata
    ) -> T:
        """Send a read. Repeat it after each failure, as long as the monitor finds a member that may
        serve it. That includes members without a quorum, because some reads need no quorum."""
        for attempt in count():
            if attempt:
                self._require_current_token(metadata)
            try:
                return await send(metadata)
            except CallFailed as error:
                if not is_member_at_fault(error):
                    if await self._moves_after_refusal(error, deadline):
                        continue
                    raise
                failure = error
            if failure.message == MOVED and not _is_too_late_to_retry(deadline):
                continue
            result = await self.monitor.check(deadline)
            if result and result.failure:
                is_refused = result.health is Health.LEARNER and failure.message == NOT_FOR_LEARNER
                if result.health is Health.NO_ANSWER or is_refused:
                    raise _unsent(result.failure)
            if _is_too_late_to_retry(deadline):
                break
            if attempt:
                await sleep(RETRY_SECONDS)
        if is_unreachable(failure) and self.monitor.last.failure:
            raise self._last_failure()
        raise failure

    async def _moves_after_refusal(self, refusal: CallFailed, deadline: float) -> bool:
        """Check the member that has refused a read or a sign-in, and return whether the client has
        moved to another member, where the call should be repeated.

        The refusal may have come from another cluster. Only a check can show this, because an error
        contains no cluster ID."""
        has_alternative = self._known.cluster_id != 0 and len(self.config.endpoints) > 1
        if not has_alternative or self.monitor.is_fresh or is_token_expired(refusal):
            return False
        await self.monitor.check(deadline)
        return str(self.endpoint) != refusal.endpoint and not _is_too_late_to_retry(deadline)

    def _require_current_token(self, metadata: Metadata) -> None:
        """Raise `Denied` if the client has discarded the token in `metadata`. `with_token` then
        signs in again.

        The client discards its token after a restore, for example. A restored etcd wouldn't answer
        a call with the old token."""
        token = dict(metadata).get("token")
        if token and token not in (self.config.token, self._known.token):
            message = "the auth token is no longer valid"
            raise CallFailed(Code.UNAUTHENTICATED, message, str(self.endpoint), was_sent=False)

    async def _write_until_accepted(
        self,
        select_method: MethodSelector,
        request: Any,
        deadline: float,
        extra: Metadata,
        metadata: Metadata,
    ) -> Any:
        """Send a write, and repeat it as long as it fails with one of the `REFUSALS`."""
        metadata += REQUIRE_LEADER + extra
        self._known.written_key = _key_of(request) or self._known.written_key
        while True:
            await self._wait_for_quorum(deadline)
            self._require_current_token(metadata)
            moves = self._channels.moves
            revision_seen = self._known.revision
            try:
                response = await self._call(
                    CurrentChannel.CONTROL, select_method, request, deadline, metadata, True
                )
            except CallFailed as failure:
                if is_member_at_fault(failure):
                    self.monitor.request_check()
                if not failure.message.startswith(REFUSALS):
                    raise
                if _is_too_late_to_retry(deadline):
                    raise _unsent(failure) from None
            else:
                header = getattr(response, "header", None)
                is_behind = _is_behind(request, response, revision_seen)
                if header and (is_behind or self._known.is_foreign(header.cluster_id)):
                    await self._check_foreign_write(header.cluster_id, is_behind, deadline)
                else:
                    self.monitor.confirm(moves)
                return response
            await sleep(RETRY_SECONDS)

    async def _check_foreign_write(self, cluster_id: int, is_behind: bool, deadline: float) -> None:
        """Handle a write that a foreign member has acknowledged. Raises `OutcomeUnknown`, unless
        that member's cluster has replaced the client's own."""
        endpoint = str(self.endpoint)
        await self.monitor.check(deadline)
        if is_behind or self._known.is_foreign(cluster_id):
            raise CallFailed(
                Code.UNAVAILABLE, OTHER_CLUSTER, endpoint, was_sent=True, is_write=True
            )

    async def _wait_for_quorum(self, deadline: float) -> None:
        """Wait until the current member has shown a quorum. Fail at once if no voter answers."""
        while not self.monitor.is_fresh:
            result = await self.monitor.check(deadline)
            if result is None:
                raise self._last_failure()
            if result.failure is None:
                return
            if result.health is not Health.NO_QUORUM or _is_too_late_to_retry(deadline):
                raise _unsent(result.failure)

    async def _resend(
        self,
        select_method: MethodSelector,
        request: Any,
        deadline: float,
        interval_seconds: float,
        metadata: Metadata,
    ) -> Any:
        """Send a small request at intervals and after each move or election, and return the first
        response. Earlier calls continue, because they may only be slow."""
        calls: dict[Any, Endpoint] = {}
        ended = Inbox[Any]()
        pending = PendingCall(deadline)
        situation_at_send = None
        due_at = 0.0
        try:
            self.monitor.begin(pending)
            while True:
                situation = (self._channels.moves, self.monitor.raft_term)
                is_due = monotonic() >= due_at or situation != situation_at_send
                if not calls or (is_due and monotonic() < deadline):
                    situation_at_send = situation
                    due_at = monotonic() + interval_seconds
                    seconds = _seconds_left(deadline)
                    call = self._start(
                        CurrentChannel.CONTROL, select_method, request, seconds, metadata
                    )
                    calls[call] = self.endpoint
                    call.add_done_callback(ended.put)
                if call := await ended.take(monotonic() + TICK_SECONDS):
                    self._channels.require_open()
                    endpoint = calls.pop(call)
                    failure = failure_of(call, str(endpoint))
                    if failure is None:
                        self._require_own_cluster(call.result().header, endpoint)
                        return call.result()
                    if not calls or not is_member_at_fault(failure):
                        raise failure
        except asyncio.CancelledError:
            self.monitor.request_check()
            raise
        finally:
            self.monitor.end(pending)
            for call in calls:
                call.cancel()

    def _require_own_cluster(self, header: rpc_pb2.ResponseHeader, endpoint: Endpoint) -> None:
        """Raise `Unavailable` for a response of another cluster. gRPC reconnects without notice, so
        the current member may have been replaced since its last check."""
        if self._known.is_foreign(header.cluster_id):
            raise CallFailed(Code.UNAVAILABLE, OTHER_CLUSTER, str(endpoint), was_sent=True)

    def _learn_from(self, endpoint: Endpoint, request: Any, header: rpc_pb2.ResponseHeader) -> None:
        self.monitor.raft_term = header.raft_term
        if not self._known.cluster_id:
            self._known.cluster_id = header.cluster_id
        self._known.note_response(endpoint, header.cluster_id, header.revision)
        if isinstance(request, rpc_pb2.RangeRequest):
            self._known.readable_key = request.key

    def _last_failure(self) -> CallFailed:
        """Return the reason why the last check has found no serving member."""
        return _unsent(self.monitor.last.failure or no_answer(self.unavailable().endpoint))

    # Calls to a named member

    async def send_to(
        self,
        endpoint: Endpoint,
        select_method: MethodSelector,
        request: Any,
        seconds: float,
        *,
        is_write: bool = False,
        extra: Metadata = (),
    ) -> Any:
        """Send a request to one endpoint, at most once and without checking the member first.
        Raises `CallFailed` if the request is refused, or isn't answered within `seconds`."""
        deadline = monotonic() + seconds
        send = partial(self._call, endpoint, select_method, request, deadline, is_write=is_write)
        try:
            return await self.with_token(lambda metadata: send(metadata + extra), deadline)
        except Unavailable as failure:
            if may_be_tls_failure(endpoint, failure):
                cause = in_thread(partial(explained, self.config, endpoint, failure))
                if await has_ended(cause, deadline):
                    raise cause.result() from None
            raise

    @contextmanager
    def new_channel(self, endpoint: Endpoint) -> Iterator[Stubs]:
        """Open a separate connection. Behind a load balancer, it may lead to another member."""
        stubs = self._channels.take_new(endpoint)
        try:
            yield stubs
        finally:
            self._channels.release(stubs)

    async def write_on(
        self, channel: Stubs, select_method: MethodSelector, request: Any, seconds: float
    ) -> Any:
        """Send a write on a `new_channel`, at most once."""
        deadline = monotonic() + seconds
        send = partial(self._call, channel, select_method, request, deadline, is_write=True)
        return await self.with_token(send, deadline)

    def start_call(
        self,
        endpoint: Endpoint | Stubs,
        select_method: MethodSelector,
        request: Any,
        seconds: float,
        metadata: Metadata = (),
        *,
        is_probe: bool = False,
    ) -> Any:
        """Start a call to one endpoint and return gRPC's future.

        Set `is_probe` if the call only checks the member and returns no data to the application.
        Without an auth token, such a call may run as the user in the client certificate."""
        if not is_probe:
            metadata = self._as_user(metadata)
        return self._start(endpoint, select_method, request, seconds, metadata)

    def stream(
        self,
        route: Route,
        select_method: MethodSelector,
        requests: Any,
        seconds: float | None,
        metadata: Metadata = (),
    ) -> Any:
        """Start a streaming call and return gRPC's response iterator. `requests` is one request or
        an iterator of requests. The response iterator raises gRPC's errors."""
        metadata = self._as_user((*self.metadata(), *metadata))
        stubs = self._channels.take(route)
        with self._converting_closed_errors(stubs):
            call = select_method(stubs)(requests, timeout=seconds, metadata=metadata)
        # Use a weak reference, so that gRPC still cancels a stream that the caller has dropped.
        weak = weakref.ref(call)
        if not call.add_callback(lambda: self._release(stubs, weak())):
            self._release(stubs, call)
        return call

    def stubs(self, endpoint: Endpoint) -> Stubs:
        """Return stubs that stay open until `close`, for calls without retries or an auth token."""
        return self._channels.take(endpoint)

    # Single gRPC calls

    async def _call(
        self,
        route: Route,
        select_method: MethodSelector,
        request: Any,
        deadline: float,
        metadata: Metadata,
        is_write: bool = False,
    ) -> Any:
        """Make one gRPC call, without retries. If a call to the current member is late or
        cancelled, the monitor checks that member."""
        stubs = self._channels.take(route, grpc_loop())
        is_monitored = isinstance(route, CurrentChannel)
        pending = PendingCall(deadline, 0 if is_write else self.monitor.raft_term)
        failure = None
        try:
            if is_monitored:
                self.monitor.begin(pending)
            with self._converting_closed_errors(stubs):
                method = select_method(stubs)
                response = await self._invoke(stubs, method, request, deadline, metadata, is_write)
            if route is CurrentChannel.READS and hasattr(response, "header"):
                self._require_own_cluster(response.header, stubs.endpoint)
        except CallFailed as error:
            failure = error
            raise
        except (KeyboardInterrupt, SystemExit, GeneratorExit):
            raise
        except BaseException:
            # Check the member after a cancellation. If the caller has a very short timeout, no call
            # would ever last long enough to cause a check.
            if is_monitored:
                self.monitor.request_check()
            raise
        finally:
            self.monitor.end(pending)
            self._channels.release(stubs, failure)
        if is_monitored and hasattr(response, "header"):
            self._learn_from(stubs.endpoint, request, response.header)
        return response

    async def _invoke(
        self,
        stubs: Stubs,
        method: Any,
        request: Any,
        deadline: float,
        metadata: Metadata,
        is_write: bool,
    ) -> Any:
        """Call a gRPC method in the cheapest way for this thread, and convert its errors."""
        seconds = _seconds_left(deadline)
        task = asyncio.current_task() if stubs.loop else None
        cancellations = task.cancelling() if task else 0
        try:
            if stubs.loop:
                return await method(request, timeout=seconds, metadata=metadata)
            if is_blocking.get():
                return method(request, timeout=seconds, metadata=metadata)
            return await result_of(method.future(request, timeout=seconds, metadata=metadata))
        except grpc.RpcError as error:
            if stubs.is_closed:
                raise self._closed(stubs, is_sent_write=is_write) from None
            raise CallFailed.from_rpc(error, str(stubs.endpoint), is_write=is_write) from None
        except asyncio.CancelledError:
            # `grpc.aio` cancels the calls of a closed channel.
            if stubs.is_closed and task and task.cancelling() == cancellations:
                raise self._closed(stubs, is_sent_write=is_write) from None
            # The caller may have cancelled the call with the library anyio, whose exception
            # `grpc.aio` drops. Yield to the event loop, so that anyio raises its exception again.
            await asyncio.sleep(0)
            raise
        except BaseException:
            # Stop using the channel, because a signal handler may have raised while gRPC held one
            # of the channel's locks.
            if is_blocking.get():
                self._channels.retire(stubs)
            raise

    def _start(
        self,
        route: Route,
        select_method: MethodSelector,
        request: Any,
        seconds: float,
        metadata: Metadata,
    ) -> Any:
        stubs = self._channels.take(route)
        with self._converting_closed_errors(stubs):
            call = select_method(stubs).future(request, timeout=seconds, metadata=metadata)
        call.add_done_callback(partial(self._release, stubs))
        return call

    def _release(self, stubs: Stubs, ended: Any) -> None:
        if ended is None or ended.cancelled():
            self._channels.release(stubs)
        else:
            self._channels.release(stubs, failure_of(ended, str(stubs.endpoint)))

    @contextmanager
    def _converting_closed_errors(self, stubs: Stubs) -> Iterator[None]:
        """Convert gRPC's errors for a call that starts on a closed channel."""
        try:
            yield
        except (ValueError, grpc.aio.UsageError):
            if stubs.is_closed:
                raise self._closed(stubs) from None
            raise

    def _closed(self, stubs: Stubs, *, is_sent_write: bool = False) -> CallFailed:
        """Return the error for a call whose channel was closed, by `close` or by a move."""
        endpoint = str(stubs.endpoint)
        if self.is_closed:
            return client_closed(endpoint, is_sent_write=is_sent_write)
        return CallFailed(Code.UNAVAILABLE, MOVED, endpoint, was_sent=True, is_write=is_sent_write)

    # Authentication

    def metadata(self, *, signs_in: bool = True) -> Metadata:
        """Return the gRPC metadata with the auth token. If there is no token yet and `signs_in` is
        set, log in first, which needs a quorum."""
        if signs_in and self.config.user and not self._token_metadata():
            return run(self._wait_for_sign_in(math.inf))
        return self._token_metadata()

    def forget_token(self) -> None:
        """Discard the auth token, so that the next call logs in again."""
        with self._lock:
            self._known.token = None
            self._sign_in = None
            self._auth_is_off_until = 0.0

    async def with_token(
        self, send: Callable[[Metadata], Awaitable[T]], deadline: float = math.inf
    ) -> T:
        """Call `send` with the auth token. If the member rejects the token, sign in and repeat the
        call. Raises `Unavailable` at the deadline.

        Each change of a user or role can invalidate the token. It also fails the calls in progress
        of a client that has only a certificate; these are repeated without a sign-in. Repeating is
        safe for writes too, because a rejected request wasn't executed."""
        if self.config.token:
            return await send(self._token_metadata())
        is_repeatable = is_token_expired if self.config.user else is_auth_revision_old
        limit = deadline if deadline < math.inf else monotonic() + self.config.timeout_seconds
        for rejections in count():
            metadata = self._token_metadata()
            if self.config.user and not metadata and monotonic() >= self._auth_is_off_until:
                metadata = await self._wait_for_sign_in(deadline)
            try:
                return await send(self._as_user(metadata))
            except CallFailed as error:
                if not is_repeatable(error):
                    raise
                with self._lock:
                    if metadata == self._token_metadata():  # no other call has replaced it
                        self._known.token = None
                        self._auth_is_off_until = 0.0
                pause = min(rejections * 0.02, 1.0)
                if rejections and _is_too_late_to_retry(limit - pause):
                    raise Unavailable(
                        Code.UNAVAILABLE, error.message, error.endpoint, was_sent=False
                    ) from None
            await sleep(pause)
        raise AssertionError

    def _as_user(self, metadata: Metadata) -> Metadata:
        """Return `metadata`, extended so that the call can't run as the wrong user.

        A member runs a call without a token as the user in the client certificate. If `config.user`
        is set, that must not happen. So such a call gets the header of etcd's HTTP gateway, which
        makes members ignore the certificate. An invalid token would have the same effect, but older
        etcd releases reject an invalid token even while authentication is off."""
        if self.config.user and self.config.tls_certificate and "token" not in dict(metadata):
            return (*metadata, ("grpcgateway-accept", "*/*"))
        return metadata

    def _token_metadata(self) -> Metadata:
        token = self.config.token or self._known.token
        return (("token", token),) if token else ()

    async def _wait_for_sign_in(self, deadline: float) -> Metadata:
        """Sign in, or join the sign-in that is in progress. Return the metadata with the token.

        Concurrent calls share a sign-in, because a member checks only a few passwords a second."""
        with self._lock:
            if metadata := self._token_metadata():
                return metadata
            if self._sign_in is None or self._sign_in.done():
                self._sign_in = in_thread(partial(self._authenticate, deadline))
            sign_in = self._sign_in
        if not await has_ended(sign_in, deadline):
            raise self.unavailable("timed out while signing in to the cluster")
        token = sign_in.result()
        return (("token", token),) if token else ()

    def _authenticate(self, needed_by: float) -> str | None:
        """Log in at any member and return the auth token, which all members accept; None while
        authentication is off."""
        request = rpc_pb2.AuthenticateRequest(
            name=self.config.user or "", password=self.config.password or ""
        )
        deadline = monotonic() + SIGN_IN_SECONDS
        if self.config.waits_for_ready:  # later calls may wait for the same sign-in
            usual = monotonic() + min(self.config.timeout_seconds, SECONDS_MAX)
            deadline = max(deadline, usual)
            if needed_by < math.inf:
                deadline = max(deadline, needed_by)
        send = partial(self._resend, _authenticate, request, deadline, RESEND_SECONDS)
        try:
            response = run(self._with_failover(send, deadline, ()))
        except CallFailed as error:
            if error.message == PROPOSAL_DROPPED:  # etcd is transferring its leadership
                raise self.unavailable(error.message) from None
            if "authentication is not enabled" not in error.message:
                raise
            self._auth_is_off_until = monotonic() + FRESH_SECONDS
            return None
        token = self._known.token = str(response.token)
        return token


def _authenticate(stubs: Stubs) -> Any:
    return stubs.auth.Authenticate


def _is_behind(request: Any, response: Any, revision_seen: int) -> bool:
    """Whether the response to a linearizable request has a lower revision than the client had seen
    when it sent the request."""
    header = getattr(response, "header", None)
    return header is not None and 0 < header.revision < revision_seen and _is_linearizable(request)


def _is_linearizable(request: Any) -> bool:
    """Whether a member applies all earlier writes before it takes the response's revision."""
    if isinstance(request, rpc_pb2.TxnRequest):
        operations = [*request.success, *request.failure]
        return not all(operation.request_range.serializable for operation in operations)
    if isinstance(request, rpc_pb2.RangeRequest):
        return not request.serializable
    return isinstance(request, rpc_pb2.PutRequest | rpc_pb2.DeleteRangeRequest)


def _key_of(write: Any) -> bytes:
    """Return the key that a request writes or compares first; empty if it has none."""
    if isinstance(write, rpc_pb2.TxnRequest) and write.compare:
        return write.compare[0].key
    if isinstance(write, rpc_pb2.PutRequest | rpc_pb2.DeleteRangeRequest):
        return write.key
    return b""


def _unsent(failure: CallFailed) -> CallFailed:
    """Return a new error with the same cause, for a request that no member has executed."""
    unsent = CallFailed(failure.code, failure.message, failure.endpoint, was_sent=False)
    if isinstance(failure, TlsFailed):
        unsent = copy(failure)
        unsent.affects_all = failure.affects_all
    return unsent


def _is_too_late_to_retry(deadline: float) -> bool:
    """Whether too little time is left for another attempt."""
    return monotonic() + RETRY_SECONDS >= deadline


def _seconds_left(deadline: float) -> float:
    return max(deadline - monotonic(), CALL_SECONDS_MIN)
