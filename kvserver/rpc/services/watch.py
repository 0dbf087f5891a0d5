"""The Watch service: connects each gRPC stream to the watch hub, which produces the events.

While a client doesn't read its responses, the server doesn't read its requests, so that responses
don't pile up.

A stream stays open after the client stops sending. It ends when (spec/watch.md W13, W14, A3):

- the client cancels it, or the server stops;
- the client requires a leader, and this member has had no leader for too long;
- the stream's user loses a permission that a watch needs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from kvserver.errors import InvalidAuthToken, RequestError
from kvserver.limits import WATCH_PROGRESS_INTERVAL_SECONDS, WATCH_PROGRESS_INTERVAL_SECONDS_MIN
from kvserver.member.runtime import Runtime
from kvserver.observability.logs import Logger
from kvserver.observability.watch_times import WatchTimes
from kvserver.platform.scheduler import Job
from kvserver.proto import rpc_pb2
from kvserver.rpc.interceptor import Interceptor
from kvserver.rpc.leader_guard import LeaderGuard
from kvserver.rpc.local_call import AnyStream
from kvserver.transport import Method
from kvserver.watch.hub import WatchHub
from kvserver.watch.stream import WatchStream
from kvserver.watch.watcher import StreamState

PATH: Final = "/etcdserverpb.Watch/Watch"
PROGRESS_JITTER: Final = 0.1
"""Maximum random fraction added to the interval of progress notifications (spec/watch.md G1)."""

Authorize = Callable[[AnyStream, bytes, bytes], None]
"""Raises `RequestError` when the stream's user may not read [key, end) (spec/watch.md A1)."""

OnCreate = Callable[[AnyStream, rpc_pb2.WatchCreateRequest], None]
"""A callback for every request to create a watch, whether or not the request succeeds."""

JOIN_SECONDS: Final = 0.003
"""The pause between two steps of reading the history, after a new watcher has joined a batch.
Clients create watchers one after another, so the next ones then arrive in time to share reads."""
_CODE_NAMES: Final = {3: "InvalidArgument", 7: "PermissionDenied", 16: "Unauthenticated"}
"""Names of gRPC status codes, as they appear in the `cancel_reason` of a rejected watch."""


class WatchService:
    """The Watch gRPC service. `random` is a function that returns random numbers in [0, 1)."""

    def __init__(
        self,
        runtime: Runtime,
        hub: WatchHub,
        watch_catch_up: Job,
        interceptor: Interceptor,
        guard: LeaderGuard,
        random: Callable[[], float],
        progress_interval_seconds: float = WATCH_PROGRESS_INTERVAL_SECONDS,
        authorize: Authorize | None = None,
        on_create: OnCreate | None = None,
    ) -> None:
        self._runtime = runtime
        self._hub = hub
        self._watch_catch_up = watch_catch_up
        self._interceptor = interceptor
        self._guard = guard
        self._random = random
        self._progress_interval_seconds = progress_interval_seconds
        self._authorize = authorize
        self._on_create = on_create

    def methods(self, request_bytes_max: int) -> Iterator[Method]:
        yield Method(PATH, "stream", self.watch, request_bytes_max)

    async def watch(self, stream: AnyStream) -> None:
        self._interceptor.open_stream(stream)
        loop = self._runtime.loop
        authorize = partial(self._refusal, stream)
        watches = WatchStream(self._hub, stream, authorize, self._resume_later)
        stream.on_writable = partial(self._resume, watches.state)
        interval = self._progress_interval_seconds * (1 + PROGRESS_JITTER * self._random())
        ticker = ProgressTicker(loop, watches, interval, self._hub.timer)
        ended: asyncio.Future[None] = loop.create_future()
        if stream.metadata.get("hasleader") == "true":
            self._guard.add(stream, ended.cancel)
        try:
            await self._read(stream, watches, ended)
        finally:
            self._guard.discard(stream)
            ticker.cancel()
            watches.close()

    async def _read(
        self, stream: AnyStream, watches: WatchStream, ended: asyncio.Future[None]
    ) -> None:
        """Handle the stream's requests. After the client's last one, wait for `ended`."""
        # Count the watched keys towards the client's memory limit for requests. With compression,
        # small requests could otherwise make the server store many long keys.
        counted_bytes = 0
        try:
            async for body in stream:
                await self._handle(stream, watches, body)
                stream.remote.request_bytes += watches.state.key_bytes - counted_bytes
                counted_bytes = watches.state.key_bytes
                if not stream.writable:
                    await stream.drain()
            # The client has stopped sending. Keep the stream open until it is cancelled or the
            # leader is lost (spec/watch.md W13).
            if not stream.done:
                await ended
        finally:
            stream.remote.request_bytes -= counted_bytes

    async def _handle(self, stream: AnyStream, watches: WatchStream, body: bytes) -> None:
        """Parse and handle one watch request. This is a separate method so that the parsed request,
        which can be much larger than `body`, is freed before the stream waits again."""
        await self._interceptor.wait_for_token(stream)
        request = await self._interceptor.parse_message(stream, rpc_pb2.WatchRequest, body)
        if not watches.state.watchers:
            # Ignore an invalid token here, because `watches.request` then rejects the watch.
            with suppress(InvalidAuthToken):
                self._interceptor.end_when_revoked(stream, watches.restrict)
        began = self._hub.timer.now()
        watches.request(request)
        self._hub.timer.record_control(began)
        if self._on_create is not None and request.HasField("create_request"):
            self._on_create(stream, request.create_request)
        if self._hub.has_work:
            if self._hub.is_reading_from(request.create_request.start_revision):
                self._watch_catch_up.pause_seconds = JOIN_SECONDS
            self._watch_catch_up.wake()

    def _resume(self, state: StreamState) -> None:
        self._hub.resume(state)
        self._watch_catch_up.wake()

    def _resume_later(self, seconds: float, state: StreamState) -> None:
        self._runtime.loop.call_later(seconds, self._resume, state)

    def _refusal(self, stream: AnyStream, key: bytes, end: bytes, is_first: bool) -> str | None:
        """Return an error message, or None if the stream's user may watch [key, end)."""
        if self._authorize is None:
            return None
        try:
            self._authorize(stream, key, end)
        except RequestError as error:
            # Keydeck's tools try to add a watch of all keys to each replay of the history.
            if is_first or (key, end) != (b"\0", b"\0"):
                request = rpc_pb2.WatchCreateRequest(key=key, range_end=end)
                self._interceptor.log_denial(stream, error, request)
            name = _CODE_NAMES.get(error.code, "Unknown")
            return f"rpc error: code = {name} desc = {error.message}"
        return None


def progress_interval(configured_seconds: float, log: Logger) -> float:
    """Return the effective value of `--watch-progress-notify-interval` (spec/watch.md G1)."""
    if configured_seconds <= 0:
        return WATCH_PROGRESS_INTERVAL_SECONDS
    if configured_seconds < WATCH_PROGRESS_INTERVAL_SECONDS_MIN:
        log.warn(
            "adjusting watch progress notify interval to minimum period",
            min_watch_progress_notify_interval=WATCH_PROGRESS_INTERVAL_SECONDS_MIN,
        )
        return WATCH_PROGRESS_INTERVAL_SECONDS_MIN
    return configured_seconds


class ProgressTicker:
    """Triggers a watch stream's periodic progress notifications (spec/watch.md G1)."""

    __slots__ = ("_handle", "_interval_seconds", "_loop", "_timer", "_watches")

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        watches: WatchStream,
        interval_seconds: float,
        timer: WatchTimes,
    ) -> None:
        self._timer = timer
        self._loop = loop
        self._watches = watches
        self._interval_seconds = interval_seconds
        self._handle = loop.call_later(interval_seconds, self._tick)

    def cancel(self) -> None:
        self._handle.cancel()

    def _tick(self) -> None:
        self._handle = self._loop.call_later(self._interval_seconds, self._tick)
        began = self._timer.now()
        self._watches.progress_tick()
        self._timer.record_progress(began)
