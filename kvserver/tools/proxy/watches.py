"""Lets the gRPC proxy combine identical watches of many clients into one watch on a member.

Watches are identical if they have the same range, options and credentials. Every client first gets
a separate watch, so that a member checks the client's permission. When that watch has caught up, it
is merged into the identical watch that is up to date, called the live watch. A client that reads
too slowly gets a separate watch again, so that it doesn't delay the others."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from typing import Any

from kvserver.errors import Code
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.tools.proxy.namespace import Namespace
from kvserver.tools.proxy.upstream import Member, Metadata, Upstream, metadata_of
from kvserver.transport import RpcError, StreamingCall

WATCH = "/etcdserverpb.Watch/Watch"
NO_WATCH = -1
"""The watch ID of responses that belong to no watch: rejections and requested progress."""
PAUSE_SECONDS = 0.2
PROGRESS_SECONDS_MAX = 5.0
PERMANENT = frozenset({Code.PERMISSION_DENIED, Code.UNAUTHENTICATED, Code.INVALID_ARGUMENT})
"""The errors after which the proxy doesn't reopen a failed watch on a member."""
NOT_RESUMED = "keydeck: the proxy can't resume a watch"
WatchKey = tuple[bytes, Metadata]


class WatchRejected(Exception):
    """The members have rejected a watch; `response` contains the reason."""

    def __init__(self, response: rpc_pb2.WatchResponse) -> None:
        super().__init__(response.cancel_reason)
        self.response = response


@dataclass(eq=False, slots=True)
class Subscriber:
    """One watch of a client. All events before `next_revision` have been sent to it."""

    stream: StreamingCall
    watch_id: int
    next_revision: int
    wants_progress: bool
    watch: SharedWatch
    handler: asyncio.Task[Any] | None = field(default_factory=asyncio.current_task)
    """The asyncio task that serves the client's watch stream."""

    def break_stream(self, message: str) -> None:
        self.stream.fail(Code.UNAVAILABLE, message)
        if self.handler is not None:
            self.handler.cancel()  # ends the other watches of the stream

    def send(self, response: rpc_pb2.WatchResponse) -> None:
        response.watch_id = self.watch_id
        self.stream.send(response.SerializeToString())


class Watches:
    """Serves the watches of all clients of the proxy. Used only on the event loop."""

    def __init__(self, upstream: Upstream, namespace: Namespace) -> None:
        self.upstream = upstream
        self.namespace = namespace
        self.live: dict[WatchKey, SharedWatch] = {}
        self.combined = 0
        """The number of client watches that currently share a watch on a member."""
        self.combined_events = 0

    async def serve(self, stream: StreamingCall) -> None:
        subscribers: dict[int, Subscriber] = {}
        free_ids = (n for n in itertools.count() if n not in subscribers)
        metadata = metadata_of(stream.metadata)
        try:
            async for body in stream:
                request = rpc_pb2.WatchRequest.FromString(body)
                if request.HasField("create_request"):
                    await self._create(
                        stream, subscribers, free_ids, request.create_request, metadata
                    )
                elif request.HasField("cancel_request"):
                    subscriber = subscribers.pop(request.cancel_request.watch_id, None)
                    if subscriber is not None:
                        subscriber.watch.leave(subscriber)
                        header = subscriber.watch.header
                        subscriber.send(rpc_pb2.WatchResponse(header=header, canceled=True))
                elif request.HasField("progress_request"):
                    await self._send_progress(stream, subscribers)
            await asyncio.Event().wait()  # half-closed: until the client leaves
        finally:
            for subscriber in subscribers.values():
                subscriber.watch.leave(subscriber)

    async def _create(
        self,
        stream: StreamingCall,
        subscribers: dict[int, Subscriber],
        free_ids: Iterator[int],
        request: rpc_pb2.WatchCreateRequest,
        metadata: Metadata,
    ) -> None:
        watch_id = request.watch_id or next(free_ids)
        if watch_id in subscribers:
            reason = "mvcc: duplicate watch ID provided on the WatchStream"
            _reject(stream, rpc_pb2.WatchResponse(cancel_reason=reason))
            return
        watch = SharedWatch(self, self._key(request, metadata), request.start_revision)
        try:
            start = await watch.begin()
        except WatchRejected as rejection:
            _reject(stream, rejection.response)
            return
        subscriber = Subscriber(stream, watch_id, start, request.progress_notify, watch)
        subscribers[watch_id] = subscriber
        subscriber.send(rpc_pb2.WatchResponse(header=watch.header, created=True))
        watch.join(subscriber)

    def _key(self, request: rpc_pb2.WatchCreateRequest, metadata: Metadata) -> WatchKey:
        shared = rpc_pb2.WatchCreateRequest(
            key=request.key,
            range_end=request.range_end,
            filters=request.filters,
            prev_kv=request.prev_kv,
            progress_notify=True,
        )
        self.namespace.prefix_range(shared)
        return shared.SerializeToString(), metadata

    async def _send_progress(
        self, stream: StreamingCall, subscribers: dict[int, Subscriber]
    ) -> None:
        """Answer a client's progress request once all watches on its stream have reported
        progress."""
        watches = {subscriber.watch for subscriber in subscribers.values()}
        try:
            async with asyncio.timeout(PROGRESS_SECONDS_MAX):
                await asyncio.gather(*(watch.progress() for watch in watches))
        except TimeoutError:
            return
        if watches:
            least = min(watches, key=lambda watch: watch.next_revision)
            header = rpc_pb2.ResponseHeader()
            header.CopyFrom(least.header)
            header.revision = min(header.revision, least.next_revision - 1)
            response = rpc_pb2.WatchResponse(header=header, watch_id=NO_WATCH)
            stream.send(response.SerializeToString())


def _reject(stream: StreamingCall, response: rpc_pb2.WatchResponse) -> None:
    response.watch_id, response.created, response.canceled = NO_WATCH, True, True
    stream.send(response.SerializeToString())


def _rejection_of(error: RpcError) -> rpc_pb2.WatchResponse:
    name = Code(error.code).name.title().replace("_", "")
    reason = f"rpc error: code = {name} desc = {error.message}"
    return rpc_pb2.WatchResponse(created=True, cancel_reason=reason)


class SharedWatch:
    """A watch that the proxy has opened on a member, and whose events it forwards to one or more
    clients. The proxy reopens the watch if the connection breaks."""

    def __init__(self, watches: Watches, key: WatchKey, start: int) -> None:
        self._watches = watches
        self._key = key
        self.header = rpc_pb2.ResponseHeader()
        self.next_revision = start
        """The first revision whose events have not been sent yet."""
        self._subscribers: list[Subscriber] = []
        self._created: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._requests: asyncio.Queue[bytes] = asyncio.Queue()
        self._progress: list[asyncio.Future[None]] = []
        self._task: asyncio.Task[None] | None = None

    async def begin(self) -> int:
        """Start the watch on a member and return the first revision whose events will be sent.
        Raises WatchRejected if the member refuses, or RpcError if no member is available."""
        self._task = asyncio.create_task(self._run())
        try:
            await self._created
        except BaseException:
            self._end()
            raise
        return self.next_revision

    def join(self, subscriber: Subscriber) -> None:
        subscriber.watch = self
        self._subscribers.append(subscriber)
        if len(self._subscribers) > 1:
            self._watches.combined += 1
        self._join_live()

    def leave(self, subscriber: Subscriber) -> None:
        if subscriber not in self._subscribers:
            return
        self._subscribers.remove(subscriber)
        if self._subscribers:
            self._watches.combined -= 1
        else:
            self._end()

    def _end(self) -> None:
        self._stop_sharing()
        if self._task is not None:
            self._task.cancel()

    def _stop_sharing(self) -> None:
        if self._watches.live.get(self._key) is self:
            del self._watches.live[self._key]

    async def progress(self) -> None:
        """Request a progress notification from the member and wait for it."""
        waiter = asyncio.get_running_loop().create_future()
        self._progress.append(waiter)
        request = rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest())
        self._requests.put_nowait(request.SerializeToString())
        await waiter

    # -- the member's side

    async def _run(self) -> None:
        while True:
            try:
                await self._watches.upstream.call(self._read, is_repeatable=True)
            except RpcError as failure:
                if failure.code in PERMANENT:
                    self._cancel(_rejection_of(failure))
                elif not self._created.done():
                    self._created.set_exception(failure)
                    return
            except WatchRejected as rejection:
                self._cancel(rejection.response)
            await asyncio.sleep(PAUSE_SECONDS)

    async def _read(self, member: Member) -> None:
        """Open a watch stream to `member` and process its responses until it ends."""
        # Revisions that no subscriber needs may have been compacted.
        needed = min(
            (subscriber.next_revision for subscriber in self._subscribers),
            default=self.next_revision,
        )
        self.next_revision = max(self.next_revision, needed)
        request, metadata = self._key
        create = rpc_pb2.WatchCreateRequest.FromString(request)
        create.start_revision = self.next_revision
        self._requests = asyncio.Queue()
        first = rpc_pb2.WatchRequest(create_request=create)
        self._requests.put_nowait(first.SerializeToString())
        call = member.channel.stream_stream(WATCH)(self._outgoing(), metadata=metadata)
        try:
            async for body in call:
                await self._on_response(rpc_pb2.WatchResponse.FromString(body))
        finally:
            call.cancel()

    async def _outgoing(self) -> AsyncIterator[bytes]:
        requests = self._requests
        while True:
            yield await requests.get()

    async def _on_response(self, response: rpc_pb2.WatchResponse) -> None:
        if response.canceled:
            raise WatchRejected(response)
        self.header = response.header
        if response.created:
            self.next_revision = self.next_revision or response.header.revision + 1
            if not self._created.done():
                self._created.set_result(None)
        elif response.events:
            self._watches.namespace.strip_events(response.events)
            self.next_revision = response.events[-1].kv.mod_revision + 1
            self._broadcast(response)
        else:
            self.next_revision = max(self.next_revision, response.header.revision + 1)
            for waiter in self._progress:
                if not waiter.done():
                    waiter.set_result(None)
            self._progress.clear()
            for subscriber in self._subscribers:
                if subscriber.wants_progress and response.watch_id != NO_WATCH:
                    subscriber.send(response)
        self._join_live()
        await self._detach_slow_subscribers()

    def _broadcast(self, response: rpc_pb2.WatchResponse) -> None:
        self._watches.combined_events += (len(self._subscribers) - 1) * len(response.events)
        first = response.events[0].kv.mod_revision
        for subscriber in self._subscribers:
            if subscriber.next_revision <= first:
                subscriber.send(response)
            else:
                self._send_later_events(subscriber, response)

    def _send_later_events(self, subscriber: Subscriber, response: rpc_pb2.WatchResponse) -> None:
        """Send a subscriber those events of `response` that are at or after its next revision."""
        new: list[kv_pb2.Event] = [
            event for event in response.events if event.kv.mod_revision >= subscriber.next_revision
        ]
        if new:
            subscriber.send(rpc_pb2.WatchResponse(header=response.header, events=new))

    def _join_live(self) -> None:
        """Move this watch's clients to the identical live watch, unless that is ahead of this one.
        If there is no live watch and this one is up to date, it becomes the live watch."""
        if self.next_revision == self.header.revision + 1:
            self._watches.live.setdefault(self._key, self)
        live = self._watches.live.get(self._key, self)
        if live is self or live.next_revision > self.next_revision:
            return
        if all(subscriber.stream.writable for subscriber in self._subscribers):
            for subscriber in list(self._subscribers):
                subscriber.next_revision = max(subscriber.next_revision, self.next_revision)
                self.leave(subscriber)
                live.join(subscriber)

    async def _detach_slow_subscribers(self) -> None:
        """Give each slow client its own watch on a member, so that it doesn't delay the others. If
        the slow client is the only subscriber, wait for it instead."""
        if len(self._subscribers) == 1 and not self._subscribers[0].stream.writable:
            self._stop_sharing()
            await self._subscribers[0].stream.drain()
            return
        for subscriber in [other for other in self._subscribers if not other.stream.writable]:
            self.leave(subscriber)
            subscriber.next_revision = max(subscriber.next_revision, self.next_revision)
            alone = SharedWatch(self._watches, self._key, subscriber.next_revision)
            alone._created.set_result(None)
            alone.header = self.header
            subscriber.watch = alone
            alone._subscribers.append(subscriber)
            alone._task = asyncio.create_task(alone._run_after(subscriber.stream))

    async def _run_after(self, stream: StreamingCall) -> None:
        await stream.drain()
        await self._run()

    def _cancel(self, response: rpc_pb2.WatchResponse) -> None:
        """End the clients' watches after the member has cancelled the shared watch.

        If the cause is a compaction, clients that need only later revisions keep their watches. If
        the member refused to reopen the watch, usually the auth token has expired. The clients'
        streams then fail, so that the clients reconnect with a new token."""
        if not self._created.done():
            self._created.set_exception(WatchRejected(response))
        for subscriber in list(self._subscribers):
            if self.next_revision < response.compact_revision <= subscriber.next_revision:
                continue
            self.leave(subscriber)
            if response.created:
                subscriber.break_stream(f"{NOT_RESUMED}: {response.cancel_reason}")
            else:
                subscriber.send(response)
        if not self._subscribers:
            self._end()
