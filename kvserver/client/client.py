"""The `Client` class, which sends gRPC calls to a cluster's members.

If a member is slow to answer a read, the read is also sent to the next member (hedged_read.py). A
write is sent at most once. An endpoint that has failed is tried last for some seconds."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

import grpc

from kvserver.client.config import ClientConfig, Endpoint
from kvserver.client.errors import FAILOVER_CODES, LEADER_CHANGED, NOT_FOR_LEARNER, CallFailed
from kvserver.client.hedged_read import HedgedRead, StartCall, probe_succeeded
from kvserver.client.stubs import Stubs
from kvserver.errors import Code
from kvserver.platform.clock import SystemClock
from kvserver.proto import rpc_pb2

MethodSelector = Callable[[Stubs], Any]
"""A function that selects a gRPC method: `lambda stubs: stubs.kv.Range`."""

Metadata = tuple[tuple[str, str], ...]

monotonic = SystemClock().monotonic

SIGN_IN_SECONDS_MAX = 3.0
HEDGE_SECONDS = 0.5
"""The delay before a read is also sent to the next endpoint. Nearly all responses are faster, and
users don't notice it."""
AGAIN_SECONDS = 2.0
LEADER_CHANGE_RETRY_SECONDS = 0.1
FAILED_ENDPOINT_SECONDS = 5.0
"""For how long after a failure an endpoint is tried only after all others."""
FAILED_PROBE_SECONDS = 1.0
"""The timeout for checking whether a recently failed endpoint is reachable again. It applies only
if the client has other endpoints."""


@dataclass(frozen=True, slots=True)
class EndpointResult:
    """One member's result of a call sent to several members: the response or error, and the
    duration."""

    endpoint: Endpoint
    response: Any | None
    failure: CallFailed | None
    round_trip_seconds: float


class Client:
    """A thread-safe client of one cluster, with one lazily opened channel per endpoint."""

    def __init__(self, config: ClientConfig) -> None:
        self.config = config
        self._lock = threading.Lock()
        self._stubs: dict[Endpoint, Stubs] = {}
        self._preferred = config.endpoints[0]
        self._failed_until: dict[Endpoint, float] = {}
        self._token: str | None = None

    def close(self) -> None:
        with self._lock:
            stubs, self._stubs = list(self._stubs.values()), {}
        for channel_stubs in stubs:
            channel_stubs.close()

    def stubs(self, endpoint: Endpoint) -> Stubs:
        with self._lock:
            if endpoint not in self._stubs:
                self._stubs[endpoint] = Stubs(endpoint, self.config)
            return self._stubs[endpoint]

    def read(self, select_method: MethodSelector, request: Any, seconds: float) -> Any:
        """Send a read-only request to one endpoint after another, and return the first response.

        The endpoint that last worked is tried first. Raises `CallFailed` if no endpoint responds,
        or at once for an error that every member would return."""
        return self._with_token(partial(self._read, select_method, request, seconds))

    def read_again(self, select_method: MethodSelector, request: Any, seconds: float) -> Any:
        """Like `read`, for a series of short reads. It first makes a blocking call to the endpoint
        that responded last, which needs no thread and much less processor time."""
        try:
            return self.write_to(
                self._preferred, select_method, request, min(seconds, AGAIN_SECONDS)
            )
        except CallFailed:
            return self.read(select_method, request, seconds)

    def _read(
        self, select_method: MethodSelector, request: Any, seconds: float, metadata: Metadata
    ) -> Any:
        deadline = monotonic() + seconds

        def start_call(endpoint: Endpoint) -> Any:
            left = max(deadline - monotonic(), 0.1)
            return self._start_call(endpoint, select_method, request, left, metadata)

        return self._first_response(start_call)

    def _first_response(self, start_call: StartCall) -> Any:
        failure: CallFailed | None = None
        read = self._hedged_read(start_call)
        for endpoint, call in read:
            try:
                response = call.result()
            except grpc.RpcError as error:
                failure = CallFailed.from_rpc(error, str(endpoint), is_write=False)
                if failure.code not in FAILOVER_CODES and failure.message != NOT_FOR_LEARNER:
                    break
                if failure.message == LEADER_CHANGED:
                    read.retry(endpoint, LEADER_CHANGE_RETRY_SECONDS)
                else:
                    self._mark_failed(endpoint)
            else:
                self._mark_healthy(endpoint)
                return response
        assert failure is not None
        raise failure

    def _with_token(self, call: Callable[[Metadata], Any]) -> Any:
        """Run `call`, and repeat it once with a new auth token if the member rejects the old one.
        That is safe for writes too, because a rejected request wasn't executed."""
        try:
            return call(self.metadata())
        except CallFailed as error:
            if not self.config.user or not is_token_expired(error):
                raise
        self._token = None
        return call(self.metadata())

    def write(self, select_method: MethodSelector, request: Any, seconds: float) -> Any:
        """Send a write to the first reachable endpoint. It is never repeated after sending."""
        for endpoint in self.reachable_endpoints():
            return self.write_to(endpoint, select_method, request, seconds)
        raise self.unavailable(is_write=True)

    def write_to(
        self, endpoint: Endpoint, select_method: MethodSelector, request: Any, seconds: float
    ) -> Any:
        """Send a write to one endpoint, at most once."""
        method = select_method(self.stubs(endpoint))

        def call(metadata: Metadata) -> Any:
            try:
                return method(request, timeout=seconds, metadata=metadata)
            except grpc.RpcError as error:
                raise CallFailed.from_rpc(error, str(endpoint), is_write=True) from None

        return self._with_token(call)

    def unavailable(
        self, text: str = "no endpoint answers", *, is_write: bool = False
    ) -> CallFailed:
        """The error for a request that wasn't sent to any endpoint."""
        tried = ", ".join(map(str, self.config.endpoints))
        return CallFailed(Code.UNAVAILABLE, text, tried, was_sent=False, is_write=is_write)

    def write_once(self, select_method: MethodSelector, request: Any, seconds: float) -> Any:
        """Send one request on a streaming method, such as LeaseKeepAlive, and return its
        response."""

        def select_unary(stubs: Stubs) -> Any:
            method = select_method(stubs)

            def call(request: Any, **options: Any) -> Any:
                stream = method(iter([request]), **options)
                response = next(stream, None)
                stream.cancel()
                if response is None:
                    text = "the stream ended without an answer"
                    raise CallFailed(Code.INTERNAL, text, "", was_sent=True, is_write=True)
                return response

            return call

        return self.write(select_unary, request, seconds)

    def fan_out(
        self,
        endpoints: Iterable[Endpoint],
        select_method: MethodSelector,
        request: Any,
        seconds: float,
        others_seconds: float | None = None,
    ) -> list[EndpointResult]:
        """Call all endpoints concurrently, each with its own deadline; return the results in order.

        With `others_seconds`, calls still running that long after the first result are cancelled.
        """
        try:
            metadata = self.metadata()
        except CallFailed as error:
            if error.code not in FAILOVER_CODES:
                return [EndpointResult(endpoint, None, error, 0.0) for endpoint in endpoints]
            metadata = ()  # no token: each member returns its own error
        pending = []
        for endpoint in endpoints:
            timer = Timer()
            call = self._start_call(endpoint, select_method, request, seconds, metadata)
            call.add_done_callback(timer.stop)
            pending.append((endpoint, call, timer))
        if others_seconds is not None:
            _cancel_slow([call for _, call, _ in pending], seconds, others_seconds)
        return [self._collect(endpoint, call, timer) for endpoint, call, timer in pending]

    def stream(
        self,
        endpoint: Endpoint,
        select_method: MethodSelector,
        requests: Any,
        seconds: float | None,
        metadata: Metadata = (),
    ) -> Any:
        """Start a streaming call to `endpoint` and return gRPC's response iterator. `requests` is
        one request or an iterator of requests. Errors are raised as gRPC errors, not as
        `CallFailed`."""
        method = select_method(self.stubs(endpoint))
        return method(requests, timeout=seconds, metadata=(*self.metadata(), *metadata))

    def forget_token(self) -> None:
        """Discard the auth token, so that the next call logs in again."""
        self._token = None

    def reachable_endpoints(self) -> Iterator[Endpoint]:
        """Yield the endpoints that respond to a probe, the last working one first."""
        for endpoint, probe in self._hedged_read(self._probe, probes_idle=False):
            if probe_succeeded(probe):
                self._mark_healthy(endpoint)
                yield endpoint
            else:
                self._mark_failed(endpoint)

    def is_reachable(self, endpoint: Endpoint) -> bool:
        """Whether the endpoint responds to a probe."""
        return probe_succeeded(self._probe(endpoint))

    def _hedged_read(self, start_call: StartCall, *, probes_idle: bool = True) -> HedgedRead:
        """Create a read that tries further endpoints while earlier ones are slow or fail. The last
        working endpoint comes first, and recently failed ones come last."""
        endpoints = self._ordered_endpoints()
        return HedgedRead(
            endpoints,
            start_call,
            hedge_seconds=0.0 if self._has_failed(endpoints[0]) else HEDGE_SECONDS,
            # There is no other endpoint, so a busy member gets the whole time.
            probe=self._probe if probes_idle and len(endpoints) > 1 else None,
        )

    def _ordered_endpoints(self) -> list[Endpoint]:
        endpoints = self.config.endpoints
        first = endpoints.index(self._preferred)
        return sorted(endpoints[first:] + endpoints[:first], key=self._has_failed)

    def _has_failed(self, endpoint: Endpoint) -> bool:
        return self._failed_until.get(endpoint, 0.0) > monotonic()

    def _mark_healthy(self, endpoint: Endpoint) -> None:
        self._failed_until.pop(endpoint, None)
        self._preferred = endpoint

    def _mark_failed(self, endpoint: Endpoint) -> None:
        self._failed_until[endpoint] = monotonic() + FAILED_ENDPOINT_SECONDS

    def _probe(self, endpoint: Endpoint) -> Any:
        """Start a Status call to check whether `endpoint` is reachable, and return its future.

        gRPC's `channel_ready_future` isn't used, because it fails if the channel is closed
        meanwhile."""
        timeout = self.config.connect_seconds
        if len(self.config.endpoints) > 1 and self._has_failed(endpoint):
            timeout = min(timeout, FAILED_PROBE_SECONDS)
        status = self.stubs(endpoint).maintenance.Status
        return status.future(rpc_pb2.StatusRequest(), timeout=timeout)

    def _start_call(
        self,
        endpoint: Endpoint,
        select_method: MethodSelector,
        request: Any,
        seconds: float,
        metadata: Metadata,
    ) -> Any:
        return select_method(self.stubs(endpoint)).future(
            request, timeout=seconds, metadata=metadata
        )

    def metadata(self, *, signs_in: bool = True) -> Metadata:
        """Return the gRPC metadata with the auth token. If there is no token yet and `signs_in` is
        set, log in first, which needs a quorum."""
        if self.config.token:
            return (("token", self.config.token),)
        if not self.config.user:
            return ()
        token = self._token
        if token is None and signs_in:
            token = self._token = self._authenticate()
        return (("token", token),) if token else ()

    def _authenticate(self) -> str | None:
        """Log in at any member and return the auth token, which all members accept. Raises
        `CallFailed`; the call that needs the token hasn't been sent then."""
        request = rpc_pb2.AuthenticateRequest(
            name=self.config.user or "", password=self.config.password or ""
        )

        def start_call(endpoint: Endpoint) -> Any:
            sign_in = self.stubs(endpoint).auth.Authenticate
            return sign_in.future(request, timeout=SIGN_IN_SECONDS_MAX, metadata=())

        try:
            return str(self._first_response(start_call).token)
        except CallFailed as error:
            if "authentication is not enabled" in error.message:
                return None
            raise

    def _collect(self, endpoint: Endpoint, call: Any, timer: Timer) -> EndpointResult:
        try:
            return EndpointResult(endpoint, call.result(), None, timer.seconds())
        except grpc.FutureCancelledError:
            message = "slower than the others"
            failure = CallFailed(Code.CANCELLED, message, str(endpoint), was_sent=True)
        except grpc.RpcError as error:
            failure = CallFailed.from_rpc(error, str(endpoint), is_write=False)
        if is_token_expired(failure):
            self._token = None
        return EndpointResult(endpoint, None, failure, timer.seconds())


def _cancel_slow(calls: list[Any], seconds: float, others_seconds: float) -> None:
    """Wait for concurrent gRPC `calls` and cancel the slow ones. The first call may take `seconds`;
    after it ends, the others get `others_seconds` more."""
    ended: SimpleQueue[Any] = SimpleQueue()
    for call in calls:
        call.add_done_callback(ended.put)
    with suppress(Empty):
        ended.get(timeout=seconds)
        deadline = monotonic() + others_seconds
        for _ in calls[1:]:
            ended.get(timeout=max(deadline - monotonic(), 0.0))
    for call in calls:
        call.cancel()


def is_token_expired(failure: CallFailed) -> bool:
    """Whether a call failed because its auth token is no longer valid, for example after a member's
    restart or a change of users or roles (spec/auth.md §2, §8)."""
    is_old = failure.message.endswith("revision of auth store is old")
    return is_old or failure.code is Code.UNAUTHENTICATED


class Timer:
    """Measures the time from its creation to the first `stop`."""

    def __init__(self) -> None:
        self._start = monotonic()
        self._stop: float | None = None

    def stop(self, _call: object = None) -> None:
        if self._stop is None:
            self._stop = monotonic()

    def seconds(self) -> float:
        return (monotonic() if self._stop is None else self._stop) - self._start
