"""Detects and reports slow unary gRPC calls, without adding work to fast calls.

The open calls are polled at a fixed interval. A call that stays open longer than a threshold is
reported when it ends. The reported duration may be too short by one interval, so a call that barely
exceeds the threshold may be missed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Any, NamedTuple

from kvserver.transport.context import Connection
from kvserver.transport.grpc.method import Handler, Method
from kvserver.transport.http2.connection import Http2Connection
from kvserver.transport.http2.stream import Http2Stream
from kvserver.transport.http2.unary_call import UnaryCall

CHECKS_PER_THRESHOLD = 2
"""Open calls are polled at an interval of the slow-call threshold divided by this number."""
INTERVAL_SECONDS_MIN = 0.01
STREAMS_CHECKED_MAX = 10_000
"""The maximum number of HTTP/2 streams that one periodic search for slow calls examines."""


class CompletedCall(NamedTuple):
    """A unary call that has ended. `remote` is the client's address, and `code` the gRPC status."""

    path: str
    remote: str
    took_seconds: float
    request: bytes
    code: int
    response_parts: Sequence[bytes]
    """The response; empty unless the code is OK."""

    @property
    def response_bytes(self) -> int:
        return sum(map(len, self.response_parts))

    @property
    def abridged_response(self) -> bytes:
        """The encoded response, shortened so that it decodes quickly. If the response was sent in
        parts, the middle parts are left out. They hold a long list, such as the keys of a Range."""
        parts = self.response_parts
        return parts[0] + parts[-1] if len(parts) > 1 else b"".join(parts)


class SlowCall(NamedTuple):
    """The record of a slow call. `began` is Unix time in seconds."""

    began: float
    path: str
    remote: str
    took_seconds: float
    content: str
    """An excerpt of the request."""


CallReporter = Callable[[CompletedCall], None]


class SlowCallMonitor:
    """Periodically checks the open unary calls for slow ones. Used only on the event loop."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        connections: Iterable[Connection],
        threshold_seconds: float,
        report: CallReporter,
    ) -> None:
        self._loop = loop
        self._connections = connections
        self._threshold_seconds = threshold_seconds
        self._interval_seconds = max(threshold_seconds / CHECKS_PER_THRESHOLD, INTERVAL_SECONDS_MIN)
        self._report = report
        self._first_seen: dict[UnaryCall, float] = {}
        """When each open call was first seen, for calls that aren't slow yet."""
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._timer = self._loop.call_later(self._interval_seconds, self._check)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check(self) -> None:
        self.start()
        now = self._loop.time()
        before = self._first_seen
        self._first_seen = {}
        for call in self._open_calls():
            since = before.get(call, now)
            if now - since >= self._threshold_seconds:
                call.is_monitored = True
                observe_completion(call, since, self._report)
            else:
                self._first_seen[call] = since

    def _open_calls(self) -> Iterable[UnaryCall]:
        for stream in islice(self._streams(), STREAMS_CHECKED_MAX):
            if isinstance(stream, UnaryCall) and not stream.done and not stream.is_monitored:
                yield stream

    def _streams(self) -> Iterable[Http2Stream]:
        for connection in self._connections:
            if isinstance(connection, Http2Connection):
                yield from connection.table.streams.values()


def report_all_calls(methods: Iterable[Method], report: CallReporter) -> None:
    """Make every unary call of these RPC methods call `report` when it ends."""

    def reporting(handler: Handler) -> Handler:
        def observed(call: Any, body: bytes) -> Any:
            if isinstance(call, UnaryCall):  # not a call of the JSON gateway
                call.is_monitored = True
                observe_completion(call, call.context.loop.time(), report)
            return handler(call, body)

        return observed

    for method in methods:
        if method.is_unary:
            method.handler = reporting(method.handler)


def observe_completion(call: UnaryCall, since: float, report: CallReporter) -> None:
    """Arrange for `report` to be called when `call` ends. The reported duration starts at `since`,
    an event loop time. Callbacks that were registered earlier still run."""
    previous_on_end = call.on_end

    def ended(code: int, parts: Sequence[bytes]) -> None:
        call.on_end = None  # break the reference cycle between this closure and the call
        if previous_on_end is not None:
            previous_on_end(code, parts)
        took = call.context.loop.time() - since
        remote = call.remote.address
        report(CompletedCall(call.method.path, remote, took, call.request, code, parts))

    call.on_end = ended
