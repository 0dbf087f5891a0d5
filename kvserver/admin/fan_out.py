"""Sends one request to several members at once, and collects each member's result."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import Any

import grpc

from kvserver.client import Client
from kvserver.client.config import Endpoint
from kvserver.client.errors import (
    FAILOVER_CODES,
    CallFailed,
    is_auth_revision_old,
    is_token_expired,
)
from kvserver.client.stubs import MethodSelector
from kvserver.client.tls import explained
from kvserver.client.transport import Metadata
from kvserver.client.waiting import monotonic
from kvserver.errors import Code


@dataclass(frozen=True, slots=True)
class EndpointResult:
    """One member's result of a call sent to several members: the response or error, and the
    duration."""

    endpoint: Endpoint
    response: Any | None
    failure: CallFailed | None
    round_trip_seconds: float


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


def fan_out(
    client: Client,
    endpoints: Iterable[Endpoint],
    select_method: MethodSelector,
    request: Any,
    seconds: float,
    others_seconds: float | None = None,
) -> list[EndpointResult]:
    """Send a request to several members at once, and return their results in order.

    `seconds` is the timeout of each call. A call's error is returned in its result, not raised.
    With `others_seconds`, calls that still run that long after the first result are cancelled.

    If a member rejects the auth token as expired, the request is sent to it again with a new token.
    That is safe, because the member hasn't executed the request."""
    transport = client.transport
    try:
        metadata = transport.metadata()
    except CallFailed as error:
        if error.code not in FAILOVER_CODES:
            return [EndpointResult(endpoint, None, error, 0.0) for endpoint in endpoints]
        metadata = ()  # no token: each member returns its own error

    def send(targets: Iterable[Endpoint], metadata: Metadata) -> list[EndpointResult]:
        pending = []
        for endpoint in targets:
            timer = Timer()
            call = transport.start_call(endpoint, select_method, request, seconds, metadata)
            call.add_done_callback(timer.stop)
            pending.append((endpoint, call, timer))
        if others_seconds is not None:
            _cancel_slow([call for _, call, _ in pending], seconds, others_seconds)
        return [_collect(client, endpoint, call, timer) for endpoint, call, timer in pending]

    results = send(endpoints, metadata)
    rejected = [
        result.endpoint for result in results if result.failure and is_token_expired(result.failure)
    ]
    if rejected:
        transport.forget_token()
    has_auth_changed = any(r.failure and is_auth_revision_old(r.failure) for r in results)
    if rejected and (metadata or has_auth_changed):
        with suppress(CallFailed):  # if signing in fails, the rejections are reported
            retried = {result.endpoint: result for result in send(rejected, transport.metadata())}
            results = [retried.get(result.endpoint, result) for result in results]
    return results


def _collect(client: Client, endpoint: Endpoint, call: Any, timer: Timer) -> EndpointResult:
    try:
        return EndpointResult(endpoint, call.result(), None, timer.seconds())
    except grpc.FutureCancelledError:
        failure = CallFailed(
            Code.CANCELLED,
            "responded more slowly than the other members",
            str(endpoint),
            was_sent=True,
        )
    except grpc.RpcError as error:
        failure = CallFailed.from_rpc(error, str(endpoint), is_write=False)
        failure = explained(client.config, endpoint, failure)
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
