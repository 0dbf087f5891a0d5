"""Chooses a member for each call, and keeps the channels and the auth token.

If a member is slow to answer a read, the read is also sent to the next member (hedged_read.py). A
write is sent at most once, to a member that has just answered a probe. An endpoint that has failed
is tried last for some seconds."""

from __future__ import annotations

import sys
import threading
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any

import grpc

from kvserver.client.config import ClientConfig, Endpoint
from kvserver.client.errors import (
    LEADER_CHANGED,
    NOT_FOR_LEARNER,
    CallFailed,
    TlsFailed,
    Unavailable,
    is_member_at_fault,
    is_token_expired,
    is_unreachable,
)
from kvserver.client.hedged_read import HedgedRead, StartCall, probe_succeeded
from kvserver.client.stubs import MethodSelector, Stubs
from kvserver.client.tls import explained, may_be_tls
from kvserver.client.waiting import in_thread, is_blocking, monotonic, result_of, run, sleep
from kvserver.errors import Code
from kvserver.proto import rpc_pb2

Metadata = tuple[tuple[str, str], ...]

SIGN_IN_SECONDS_MAX = 3.0
HEDGE_SECONDS = 0.5
"""The delay before a read is also sent to the next endpoint. Nearly all responses are faster, and
users don't notice it."""
AGAIN_SECONDS = 2.0
LEADER_CHANGE_RETRY_SECONDS = 0.1
RECONNECT_SECONDS = 0.2
FAILED_ENDPOINT_SECONDS = 5.0
"""For how long after a failure an endpoint is tried only after all others."""
FAILED_PROBE_SECONDS = 1.0
"""The timeout for checking whether a recently failed endpoint is reachable again. It applies only
if the client has other endpoints."""


class Transport:
    """The connections to one cluster, with one lazily opened channel per endpoint. Thread-safe.

    Failed calls raise `CallFailed`. Methods that aren't coroutines may block."""

    def __init__(self, config: ClientConfig) -> None:
        self.config = config
        self.is_closed = False
        self._lock = threading.Lock()
        self._stubs: dict[Endpoint, Stubs] = {}
        self._preferred = config.endpoints[0]
        self._failed_until: dict[Endpoint, float] = {}
        self._token: str | None = None
        self._sign_in: Future[str | None] | None = None

    def close(self) -> None:
        if sys.is_finalizing():  # gRPC's threads are frozen, and may hold its locks
            return
        with self._lock:
            self.is_closed = True
            stubs, self._stubs = list(self._stubs.values()), {}
        for channel_stubs in stubs:
            channel_stubs.close()

    def stubs(self, endpoint: Endpoint) -> Stubs:
        with self._lock:
            if self.is_closed:
                raise _closed(endpoint)
            if endpoint not in self._stubs:
                self._stubs[endpoint] = Stubs(endpoint, self.config)
            return self._stubs[endpoint]

    @contextmanager
    def _calling(self, endpoint: Endpoint, select_method: MethodSelector) -> Iterator[Any]:
        """Provide a gRPC method. It raises ValueError if its channel is closed meanwhile."""
        try:
            yield select_method(self.stubs(endpoint))
        except ValueError:
            if self.is_closed:
                raise _closed(endpoint) from None
            raise

    # Calls

    async def read(self, select_method: MethodSelector, request: Any, seconds: float) -> Any:
        """Send a request that may be repeated to one endpoint after another, and return the first
        response. An error that every member would return is raised at once."""
        deadline = monotonic() + seconds

        def send(metadata: Metadata) -> Awaitable[Any]:
            def start(endpoint: Endpoint) -> Any:
                left = max(deadline - monotonic(), 0.1)
                return self.start_call(endpoint, select_method, request, left, metadata)

            return self._first_response(start)

        return await self._when_ready(partial(self.with_token, send), deadline)

    async def read_again(self, select_method: MethodSelector, request: Any, seconds: float) -> Any:
        """Like `read`, for a series of short reads. It first makes a plain call to the endpoint
        that responded last, which needs no thread and much less processor time."""
        with suppress(CallFailed):
            first_seconds = min(seconds, AGAIN_SECONDS)
            return await self.send_to(self._preferred, select_method, request, first_seconds)
        return await self.read(select_method, request, seconds)

    async def write(self, select_method: MethodSelector, request: Any, seconds: float) -> Any:
        """Send a write to the first reachable voter. It is never repeated after sending."""
        deadline = monotonic() + seconds
        learners: list[Endpoint] = []
        while True:
            endpoint = await self._when_ready(partial(self.reachable, learners), deadline)
            try:
                return await self.send_to(endpoint, select_method, request, seconds, is_write=True)
            except CallFailed as failure:
                if is_member_at_fault(failure):
                    self.mark_failed(endpoint)  # it may answer probes and still have no leader
                learners.append(endpoint)
                if failure.message != NOT_FOR_LEARNER or {*learners} >= {*self.config.endpoints}:
                    raise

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

        async def send(metadata: Metadata) -> Any:
            try:
                with self._calling(endpoint, select_method) as method:
                    if is_blocking.get():
                        return method(request, timeout=seconds, metadata=metadata)
                    call = method.future(request, timeout=seconds, metadata=metadata)
                    return await result_of(call)
            except grpc.RpcError as error:
                failure = CallFailed.from_rpc(error, str(endpoint), is_write=is_write)
            raise await self._tls_failure({endpoint: failure}) or failure

        return await self.with_token(send)

    def start_call(
        self,
        endpoint: Endpoint,
        select_method: MethodSelector,
        request: Any,
        seconds: float,
        metadata: Metadata = (),
    ) -> Any:
        """Start a call to one endpoint and return gRPC's future."""
        with self._calling(endpoint, select_method) as method:
            return method.future(request, timeout=seconds, metadata=metadata)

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
        with self._calling(endpoint, select_method) as method:
            return method(requests, timeout=seconds, metadata=(*self.metadata(), *metadata))

    async def _first_response(self, start_call: StartCall) -> Any:
        failures: dict[Endpoint, CallFailed] = {}
        with closing(self._hedged_read(start_call)) as read:
            while outcome := await read.next():
                endpoint, call = outcome
                try:
                    response = call.result()
                except grpc.RpcError as error:
                    failure = CallFailed.from_rpc(error, str(endpoint), is_write=False)
                else:
                    self._mark_healthy(endpoint)
                    return response
                if not is_member_at_fault(failure):
                    raise failure
                failures[endpoint] = failure
                if failure.message == LEADER_CHANGED:
                    read.retry(endpoint, LEADER_CHANGE_RETRY_SECONDS)
                else:
                    self.mark_failed(endpoint)
        raise await self._tls_failure(failures) or failure

    async def _when_ready(self, attempt: Callable[[], Awaitable[Any]], deadline: float) -> Any:
        """With `waits_for_ready`, repeat `attempt` until the deadline while no member is
        reachable."""
        while True:
            try:
                return await attempt()
            except Unavailable as failure:
                may_recover = is_unreachable(failure) and not isinstance(failure, TlsFailed)
                if not (self.config.waits_for_ready and may_recover and monotonic() < deadline):
                    raise
            await sleep(RECONNECT_SECONDS)

    async def _tls_failure(self, failures: Mapping[Endpoint, CallFailed]) -> TlsFailed | None:
        for endpoint, failure in failures.items():
            if may_be_tls(endpoint, failure):
                found = await result_of(
                    in_thread(partial(explained, self.config, endpoint, failure))
                )
                if isinstance(found, TlsFailed):
                    return found
        return None

    # Endpoints

    async def reachable(self, skipped: Collection[Endpoint] = ()) -> Endpoint:
        """Return an endpoint that responds to a probe, if possible the last working one."""
        failures: dict[Endpoint, CallFailed] = {}
        with closing(self._hedged_read(self._probe, skipped, probes_idle=False)) as probes:
            while outcome := await probes.next():
                endpoint, probe = outcome
                if probe_succeeded(probe):
                    self._mark_healthy(endpoint)
                    return endpoint
                self.mark_failed(endpoint)
                failures[endpoint] = CallFailed.from_rpc(probe, str(endpoint), is_write=False)
        raise await self._tls_failure(failures) or self.unavailable()

    def reachable_endpoints(self) -> Iterator[Endpoint]:
        """Yield each endpoint that responds to a probe. Raises `Unavailable` if none does."""
        found = [run(self.reachable())]
        with suppress(Unavailable):
            while True:
                yield found[-1]
                found.append(run(self.reachable(found)))

    def is_reachable(self, endpoint: Endpoint) -> bool:
        """Whether the endpoint responds to a probe."""
        return probe_succeeded(self._probe(endpoint))

    def unavailable(self, text: str = "no endpoint answers") -> CallFailed:
        """The error for a request that wasn't sent to any endpoint."""
        tried = ", ".join(map(str, self.config.endpoints))
        return CallFailed(Code.UNAVAILABLE, text, tried, was_sent=False)

    def _hedged_read(
        self, start_call: StartCall, skipped: Collection[Endpoint] = (), *, probes_idle: bool = True
    ) -> HedgedRead:
        """Create a read that tries further endpoints while earlier ones are slow or fail. The last
        working endpoint comes first, and recently failed ones come last."""
        first = self.config.endpoints.index(self._preferred)
        rotated = self.config.endpoints[first:] + self.config.endpoints[:first]
        endpoints = sorted((e for e in rotated if e not in skipped), key=self._has_failed)
        return HedgedRead(
            endpoints,
            start_call,
            hedge_seconds=0.0 if all(map(self._has_failed, endpoints)) else HEDGE_SECONDS,
            # There is no other endpoint, so a busy member gets the whole time.
            probe=self._probe if probes_idle and len(endpoints) > 1 else None,
        )

    def _has_failed(self, endpoint: Endpoint) -> bool:
        return self._failed_until.get(endpoint, 0.0) > monotonic()

    def _mark_healthy(self, endpoint: Endpoint) -> None:
        self._failed_until.pop(endpoint, None)
        self._preferred = endpoint

    def mark_failed(self, endpoint: Endpoint) -> None:
        """Try this endpoint last for some seconds."""
        self._failed_until[endpoint] = monotonic() + FAILED_ENDPOINT_SECONDS

    def _probe(self, endpoint: Endpoint) -> Any:
        """Start a Status call to check whether `endpoint` is reachable, and return its future.

        gRPC's `channel_ready_future` isn't used, because it fails if the channel is closed
        meanwhile."""
        timeout = self.config.connect_seconds
        if len(self.config.endpoints) > 1 and self._has_failed(endpoint):
            timeout = min(timeout, FAILED_PROBE_SECONDS)
        request = rpc_pb2.StatusRequest()
        return self.start_call(endpoint, lambda s: s.maintenance.Status, request, timeout)

    # Authentication

    def metadata(self, *, signs_in: bool = True) -> Metadata:
        """Return the gRPC metadata with the auth token. If there is no token yet and `signs_in` is
        set, log in first, which needs a quorum."""
        return run(self._metadata(signs_in=signs_in))

    def forget_token(self) -> None:
        """Discard the auth token, so that the next call logs in again."""
        with self._lock:
            self._token = self._sign_in = None

    async def _metadata(self, *, signs_in: bool = True) -> Metadata:
        token = self.config.token or self._token
        if not token and self.config.user and signs_in:
            token = await result_of(self._shared_sign_in())
        return (("token", token),) if token else ()

    def _shared_sign_in(self) -> Future[str | None]:
        """Start a sign-in, unless one is running. A member checks only a few passwords per second,
        so concurrent calls would time out if each of them signed in."""

        def sign_in() -> str | None:
            token = self._token = run(self._authenticate())
            return token

        with self._lock:
            if self._sign_in is None or (self._sign_in.done() and not self._token):
                self._sign_in = in_thread(sign_in)
            return self._sign_in

    async def with_token(self, send: Callable[[Metadata], Awaitable[Any]]) -> Any:
        """Call `send`, and again with a new auth token if the member rejects the old one. That is
        safe for writes too, because a rejected request wasn't executed."""
        metadata = await self._metadata()
        try:
            return await send(metadata)
        except CallFailed as error:
            if not self.config.user or not is_token_expired(error):
                raise
        with self._lock:
            if metadata == (("token", self._token),):  # no other call has replaced it
                self._token = self._sign_in = None
        return await send(await self._metadata())

    async def _authenticate(self) -> str | None:
        """Log in at any member and return the auth token, which all members accept; None while
        authentication is off."""
        request = rpc_pb2.AuthenticateRequest(
            name=self.config.user or "", password=self.config.password or ""
        )

        def start(endpoint: Endpoint) -> Any:
            return self.start_call(
                endpoint, lambda s: s.auth.Authenticate, request, SIGN_IN_SECONDS_MAX
            )

        try:
            return str((await self._first_response(start)).token)
        except CallFailed as error:
            if "authentication is not enabled" in error.message:
                return None
            raise


def _closed(endpoint: Endpoint) -> CallFailed:
    return CallFailed(Code.CANCELLED, "the client is closed", str(endpoint), was_sent=False)
