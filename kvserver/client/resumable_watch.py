"""Watches that reconnect after errors without missing events.

A `ResumableWatch` continues after the last event that it has received, on any member that answers.
It raises `CallFailed` only for a permanent error. Its reader gets four kinds of *updates*:

- `Events`: the next events.
- `Progress`: the watch is established, and has reached a revision.
- `Resuming`: the stream has failed, and will be reopened.
- `Gap`: some events were compacted before they were received. The watch continues after them.

All watches of a client share one gRPC stream, and one thread that reads it (`_SharedStream`)."""

from __future__ import annotations

import logging
import math
import os
import re
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from kvserver.client.config import Endpoint
from kvserver.client.errors import (
    NOT_RESTORED,
    RESPONSE_DROPPED,
    TRANSIENT_CODES,
    CallFailed,
    Denied,
    Rewound,
    TlsFailed,
    is_member_at_fault,
    is_token_expired,
)
from kvserver.client.transport import Transport
from kvserver.client.waiting import SECONDS_MAX, Inbox, in_thread, log, monotonic, run
from kvserver.client.watch_stream import (
    FIRST_CHOSEN_ID,
    WatchStream,
    cancellation_error,
)
from kvserver.errors import Code
from kvserver.proto import rpc_pb2

PAUSE_SECONDS = 0.2
PAUSE_SECONDS_MAX = 3.0
TOKEN_PAUSE_SECONDS_MAX = 0.5
PROGRESS_SECONDS = 2.0
"""The interval of progress requests, which advance idle watches and show that the member runs. A
stream without watches is closed after that time."""
READ_SECONDS_MIN = 5.0
DENIED_SECONDS_MAX = 30.0
"""How long a refused watch is retried with new auth tokens, if the user can read its keys."""
UNREAD_BYTES_MAX = 16 * 1024 * 1024
"""The memory limit for a watch's unread events. The last response may exceed it."""
EVENT_OVERHEAD_BYTES = 200
"""The memory of an event in addition to its encoding."""
UNREAD_UPDATES_BEFORE_MERGE = 16
"""With more unread updates than this, a new status (`Progress` or `Resuming`) replaces a status at
the end of the queue, so that the queue of an idle watch doesn't grow for ever."""
ALL_WATCHES_ID = -1
"""The watch ID in a response that applies to all watches of the stream."""
SLOW_READER_SECONDS = 0.5
"""How long a watch with too many unread events may delay the other watches. After this time, it is
removed from the stream until its reader has caught up."""
SAFE_PROGRESS_PATCH_MIN = {(3, 4): 31, (3, 5): 13}
"""The first patch release of each etcd version whose progress responses can be trusted: 3.4.31 and
3.5.13. Earlier releases may report a revision before they have sent all events up to it."""


@dataclass(frozen=True, slots=True)
class Progress:
    """A watch update: the watch is established and will deliver every event from `revision` on.

    `is_notification` is true if the update is a member's periodic progress notification, or the
    response to `request_progress`."""

    revision: int
    is_notification: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class Resuming:
    """A watch update: the stream has failed and will be reopened at `revision`."""

    revision: int
    error: CallFailed


@dataclass(frozen=True, slots=True)
class Gap:
    """A watch update: the events of revisions `first` to `last` were lost to a compaction."""

    first: int
    last: int
    header: rpc_pb2.ResponseHeader = field(default_factory=rpc_pb2.ResponseHeader, compare=False)

    @property
    def revision(self) -> int:
        return self.last + 1


@dataclass(frozen=True, slots=True)
class Events:
    """A watch update: a batch of `mvccpb.Event` messages in revision order. All events before
    `revision` have now been delivered; a large revision takes several batches."""

    events: list[Any]
    header: rpc_pb2.ResponseHeader = field(default_factory=rpc_pb2.ResponseHeader, compare=False)
    revision: int = field(default=0, compare=False)
    size_bytes: int = field(default=0, compare=False)


WatchUpdate = Progress | Resuming | Gap | Events


class ResumableWatch:
    """A watch that reconnects after errors and continues at `next_revision`. Take its updates in
    one thread or task; `close` is thread-safe.

    Instead of taking updates, a caller can pass `on_change`. The stream's thread calls it with True
    for events, and with False for a gap or a permanent error."""

    def __init__(
        self,
        transport: Transport,
        request: rpc_pb2.WatchCreateRequest,
        *,
        start: int,
        reached: int = 0,
        on_change: Callable[[bool], object] | None = None,
    ) -> None:
        """`start` is the first revision to deliver. `reached` is a revision that the cluster is
        known to have reached: if its revision is lower, the watch raises `Rewound`."""
        assert start > 0, "a resumable watch begins at a known revision"
        self.next_revision = start
        self.is_closed = False
        self.updates = Inbox[WatchUpdate | Exception | None]()
        self._transport = transport
        self._shared = transport.shared(_SharedStream)
        self._subscription = _Subscription(request, start, self.updates, on_change)
        self._subscription.seen.revision = reached
        self._is_open = False
        self._process = os.getpid()

    @property
    def endpoint(self) -> Endpoint | None:
        """The endpoint of the current or last stream."""
        return self._shared.endpoint

    def open(self) -> None:
        """Begin to collect updates, without waiting for a member."""
        self._shared.add(self._subscription)
        self._is_open = True

    def close(self) -> None:
        self.is_closed = True
        self._subscription.is_ended = True
        # While the interpreter exits, and after a fork, locks may be held by threads that are gone.
        if not sys.is_finalizing() and self._process == os.getpid():
            self._shared.remove(self._subscription)
            self.updates.put(None)

    def request_progress(self) -> None:
        """Request a progress notification. It arrives as a `Progress` with `is_notification`."""
        self._subscription.wants_progress = True
        if stream := self._shared.stream:
            stream.request_progress()

    async def peek(self, deadline: float = math.inf) -> WatchUpdate | Exception | None:
        """Return the next update or the permanent error, and leave it in the queue until `drop` is
        called. The first call opens the watch.

        Return None at the deadline, or if the watch or the client is closed. Raises RuntimeError if
        the watch was created before a fork."""
        if self._process != os.getpid():
            raise RuntimeError("this watch belongs to the parent process: create it after the fork")
        if not self._is_open:
            self.open()
        self._shared.resume(self._subscription)
        has_update = not self.is_closed and await self.updates.wait(deadline)
        if self.is_closed or self._transport.is_closed:
            self.close()
            return None
        return self.updates.items[0] if has_update else None

    def drop(self, update: WatchUpdate) -> None:
        """Remove the update that `peek` has returned."""
        self.next_revision = update.revision
        self._shared.drop(self._subscription, update)

    async def take(self, deadline: float = math.inf) -> WatchUpdate | None:
        """Remove and return the next update; None at the deadline, or if the watch is closed. After
        a permanent error, close the watch and raise that error."""
        update = await self.peek(deadline)
        if isinstance(update, Exception):
            self.close()
            raise update
        if update:
            self.drop(update)
        return update

    def __iter__(self) -> Iterator[WatchUpdate]:
        try:
            while update := run(self.take()):
                yield update
        finally:
            self.close()


class _Subscription:
    """The state of one watch on the shared stream. `position` is the next revision to receive."""

    def __init__(
        self,
        request: rpc_pb2.WatchCreateRequest,
        start: int,
        updates: Inbox[WatchUpdate | Exception | None],
        on_change: Callable[[bool], object] | None,
    ) -> None:
        self.request = request
        self.position = start
        self.id: int | None = None
        """The watch's ID on the current stream."""
        self.seen = rpc_pb2.ResponseHeader()
        """The cluster's ID, and the highest revision that it is known to have reached."""
        self.created_revision = 0
        """The member's revision when it created the watch."""
        self.progress_requests_before_create = 0
        """How many progress requests the stream had sent before the watch's creation."""
        self.unread_bytes = 0
        self.is_paused = False
        self.is_ended = False
        self.wants_progress = False
        self.denied_at = math.inf
        """Since when the watch has been refused although its keys can be read."""
        self.updates = updates
        self._on_change = on_change
        self._delivered = 0
        """How many events of the revision at `position` were delivered."""
        self._duplicates_left = 0
        """How many of the delivered events the current stream will still send again."""

    def create_request(self, watch_id: int) -> rpc_pb2.WatchCreateRequest:
        """Return the request that creates this watch at its current position. Also prepare to skip
        the events of that revision that were already delivered."""
        request = rpc_pb2.WatchCreateRequest()
        request.CopyFrom(self.request)
        request.start_revision = self.position
        request.progress_notify = True
        request.watch_id = watch_id
        self._duplicates_left = self._delivered
        return request

    def deliver(self, update: WatchUpdate | Exception) -> None:
        is_status = isinstance(update, Progress | Resuming)
        waiting = self.updates.items
        if self._on_change:
            if not is_status:
                self._on_change(isinstance(update, Events))
            return
        with suppress(IndexError):  # the reader has taken everything meanwhile
            if (
                is_status
                and len(waiting) > UNREAD_UPDATES_BEFORE_MERGE
                and isinstance(waiting[-1], Progress | Resuming)
            ):
                waiting[-1] = update
                return
        self.updates.put(update)

    def advance(self, revision: int) -> None:
        """Record that the watch has no more events to deliver up to and including `revision`."""
        if revision >= self.position:
            self.position = revision + 1
            self._delivered = 0
            self._duplicates_left = 0

    def report_progress(self, revision: int, *, is_periodic: bool) -> None:
        is_notification = is_periodic or self.wants_progress
        self.wants_progress = False
        self.seen.revision = max(self.seen.revision, revision)
        if is_notification or revision >= self.position:
            self.advance(revision)
            self.deliver(Progress(self.position, is_notification))

    def consume_events(self, response: rpc_pb2.WatchResponse) -> Events:
        """Advance past a response, and return the events that weren't delivered before."""
        events = response.events[self._duplicates_left :]
        self._duplicates_left = max(0, self._duplicates_left - len(response.events))
        newest = response.events[-1].kv.mod_revision
        self.seen.revision = max(self.seen.revision, newest)
        self.advance(newest - 1 if response.fragment else newest)
        if response.fragment:
            self._delivered += sum(1 for event in events if event.kv.mod_revision == newest)
        size = 0 if self._on_change else response.ByteSize() + EVENT_OVERHEAD_BYTES * len(events)
        return Events(events, response.header, self.position, size)


class _SharedStream:
    """Keeps a stream open while a transport has watches, and hands out its responses."""

    def __init__(self, transport: Transport) -> None:
        self.stream: WatchStream | None = None
        self.endpoint: Endpoint | None = None
        self._transport = transport
        self._lock = threading.RLock()  # reentrant, because finalizers close watches
        self._changed = threading.Condition(self._lock)
        self._watches: dict[_Subscription, None] = {}
        self._by_id: dict[int, _Subscription] = {}
        self._uncreated: deque[_Subscription] = deque()
        """The watches that the member hasn't created yet. Their create requests are sent one at a
        time, because a refusal doesn't say which watch was refused."""
        self._ids = count(FIRST_CHOSEN_ID)
        self._thread_token: object = None
        """Identifies the thread that may read the stream; None if there is no such thread.

        An exception such as KeyboardInterrupt can interrupt `add` after it has started a thread.
        That thread doesn't find its token here and exits, so there are never two readers."""
        self._pause_seconds = PAUSE_SECONDS
        self._tick_at = 0.0
        self._used_at = 0.0
        self._extra_progress_at = 0.0
        self._new_token_at = math.inf
        """When to reopen the stream with a new auth token, after a watch was refused. The delay
        lets the other watches receive events even if every new token is soon outdated."""
        self._trusts_progress: bool | None = None
        self._progress_responses = 0
        self._fragment_attempt = 0
        """How many streams have failed because a response was too large. While it is above 0, new
        streams ask the member to split large responses into fragments."""

    # For any thread

    def add(self, watch: _Subscription) -> None:
        with self._lock:
            if watch.is_ended:
                return
            if self._thread_token is None:
                thread_token = object()
                in_thread(lambda: self._run(thread_token))
                self._thread_token = thread_token
            try:
                if watch not in self._watches:
                    self._watches[watch] = None
                    self._enqueue(watch)
            except BaseException:
                # Restart the stream, because an unsent create request would block all later ones.
                if self.stream:
                    self.stream.close()
                raise

    def remove(self, watch: _Subscription) -> None:
        with self._lock:
            self._watches.pop(watch, None)
            self._cancel(watch)
            self._used_at = monotonic()
            self._changed.notify_all()

    def drop(self, watch: _Subscription, update: WatchUpdate) -> None:
        size_bytes = update.size_bytes if isinstance(update, Events) else 0
        with self._lock:
            if watch.updates.items[0] is update:  # a newer status may have replaced the update
                watch.unread_bytes -= size_bytes
                # Use `del` instead of `popleft()`, because Python may run a signal handler after a
                # call. If that handler raised, the caller would lose the update.
                del watch.updates.items[0]

    def resume(self, watch: _Subscription) -> None:
        """Continue to receive a watch's events if enough of them have been read."""
        with self._lock:
            if watch.unread_bytes <= UNREAD_BYTES_MAX // 2:
                self._changed.notify_all()
                if watch.is_paused:
                    self.add(watch)
                    watch.is_paused = False

    def stop_if_idle(self) -> bool:
        """If there are no watches, close the stream, which also ends its thread. Return whether
        there are no watches."""
        with self._lock:
            if not self._watches and self.stream:
                self.stream.close()
            return not self._watches

    def _enqueue(self, watch: _Subscription) -> None:
        if not self.stream:
            return
        self._uncreated.append(watch)
        if len(self._uncreated) == 1:
            # Request progress before creating the new watch. While a watch starts at a revision
            # that doesn't exist yet, the member ignores progress requests (spec/watch.md W11). If
            # such watches are created often, the existing watches would otherwise never advance.
            if self._trusts_progress and self._by_id and monotonic() >= self._extra_progress_at:
                self._extra_progress_at = monotonic() + PROGRESS_SECONDS / 4
                self.stream.request_progress()
            self.stream.create(watch.create_request(next(self._ids)))

    def _cancel(self, watch: _Subscription) -> None:
        watch_id = watch.id
        watch.id = None
        if watch_id is not None and self._by_id.pop(watch_id) and self.stream:
            self.stream.cancel(watch_id)

    def _tick(self) -> None:
        """Close a stream that is unused or needs a new token, and request progress when it is due.
        The thread that sends the requests calls this ten times a second."""
        if not (stream := self.stream):
            return
        if not self._watches and monotonic() >= self._used_at + PROGRESS_SECONDS:
            stream.close()  # `_run` opens another if a watch is added meanwhile
        if monotonic() >= self._new_token_at:
            self._new_token_at = math.inf
            self._transport.forget_token()
            stream.close()
            return
        if not self._watches or monotonic() < self._tick_at:
            return
        self._tick_at = monotonic() + PROGRESS_SECONDS
        if self._trusts_progress is None:
            self._trusts_progress = self._has_safe_progress(stream.endpoint)
        if self._trusts_progress and stream is self.stream:
            stream.request_progress()

    def _has_safe_progress(self, endpoint: Endpoint) -> bool | None:
        """Whether the member's release answers progress requests correctly; None if unknown."""
        request = rpc_pb2.StatusRequest()
        seconds = self._transport.config.connect_seconds
        status_call = self._transport.send_to(
            endpoint, lambda s: s.maintenance.Status, request, seconds
        )
        try:
            version = run(status_call).version
        except CallFailed as error:
            # Only recent releases deny a Status call, so a denial proves a safe release.
            return True if isinstance(error, Denied) else None
        numbers = [int(number) for number in re.findall(r"\d+", version)]
        major, minor, patch = [*numbers, 0, 0, 0][:3]
        return (major, minor) >= (3, 4) and patch >= SAFE_PROGRESS_PATCH_MIN.get((major, minor), 0)

    # In the stream's thread

    def _run(self, thread_token: object) -> None:
        with self._lock:
            if self._thread_token is not thread_token:
                return
        while True:
            failure: Exception | None = None
            try:
                self._read_stream()
            except Exception as error:
                failure = error
            with self._lock:
                self.stream = None
                for watch in [*self._by_id.values()]:
                    self._cancel(watch)
                self._uncreated.clear()
                if self._transport.is_closed:
                    failure = self._transport.unavailable("the client is closed")
                if failure:
                    self._handle_failure(failure)
                    self._changed.wait_for(self._is_unneeded, self._pause_seconds)
                    self._pause_seconds = min(self._pause_seconds * 2, PAUSE_SECONDS_MAX)
                if not self._watches:
                    self._thread_token = None
                    self._pause_seconds = PAUSE_SECONDS
                    return

    def _is_unneeded(self) -> bool:
        return not self._watches or self._transport.is_closed

    def _handle_failure(self, failure: Exception) -> None:
        if isinstance(failure, CallFailed) and failure.message == NOT_RESTORED:
            # The client's cluster may never return, so don't wait for it silently.
            text = f"the revision went back, or {NOT_RESTORED}"
            failure = Rewound(Code.OUT_OF_RANGE, text, failure.endpoint, was_sent=False)
        if isinstance(failure, _TokenExpired):
            self._transport.forget_token()
        elif isinstance(failure, CallFailed) and self._may_recover(failure):
            level = logging.WARNING if isinstance(failure, TlsFailed) else logging.INFO
            log.log(level, "Resuming the watches after an error: %s", failure)
            for watch in [*self._watches]:
                watch.deliver(Resuming(watch.position, failure))
        else:
            for watch in [*self._watches]:
                self._end(watch, failure)

    def _may_recover(self, failure: CallFailed) -> bool:
        if self._transport.is_closed or RESPONSE_DROPPED in failure.message:
            return False
        if is_member_at_fault(failure):
            return True
        is_transient = failure.code in (*TRANSIENT_CODES, Code.RESOURCE_EXHAUSTED)
        return is_transient and not isinstance(failure, Denied)

    def _end(self, watch: _Subscription, error: Exception) -> None:
        watch.is_ended = True
        self.remove(watch)
        watch.deliver(error)

    def _read_stream(self) -> None:
        self._transport.metadata(signs_in=True)  # called only to sign in
        self._new_token_at = math.inf
        stream = WatchStream(
            self._transport, fragment_attempt=self._fragment_attempt, on_tick=self._tick
        )
        endpoint = self.endpoint = stream.endpoint
        try:
            with self._lock:
                self.stream = stream
                self._trusts_progress = None
                self._progress_responses = 0
                self._tick_at = monotonic() + PROGRESS_SECONDS
                for watch in [*self._watches]:
                    self._enqueue(watch)
            for response in stream:
                self._handle(response, endpoint)
            if not stream.is_closed:
                raise self._transport.unavailable("the member ended the watch")
        except CallFailed as error:
            if is_token_expired(error) and self._transport.config.user:
                raise _TokenExpired from None
            if stream.needs_fragments(error):
                self._fragment_attempt += 1
                return
            raise
        finally:
            stream.close()

    def _handle(self, response: rpc_pb2.WatchResponse, endpoint: Endpoint) -> None:
        if response.created:
            self._on_created(response, endpoint)
        elif response.watch_id == ALL_WATCHES_ID:
            if response.canceled:
                raise cancellation_error(response, endpoint)
            self._on_progress(response.header.revision)
        elif watch := self._by_id.get(response.watch_id):  # None if it was cancelled
            self._on_watch_response(watch, response, endpoint)

    def _on_progress(self, revision: int) -> None:
        """Advance the watches after the response to a progress request.

        The response applies only to watches that existed when the request was sent. Either of two
        facts proves that a watch existed:

        - The revision has risen since the watch was created.
        - The number of responses exceeds the number of requests from before the watch's creation.
          Each request gets at most one response, so this response answers a later request."""
        self._progress_responses += 1
        for watch in [*self._by_id.values()]:
            answers_later_request = self._progress_responses > watch.progress_requests_before_create
            if answers_later_request or revision > watch.created_revision:
                watch.report_progress(revision, is_periodic=False)
        if self._fragment_attempt and self.stream and not self._uncreated:
            # All watches have caught up, so reopen the stream without fragments, which are slow.
            self._fragment_attempt = 0
            self.stream.close()

    def _on_watch_response(
        self, watch: _Subscription, response: rpc_pb2.WatchResponse, endpoint: Endpoint
    ) -> None:
        if response.compact_revision:
            gap = Gap(watch.position, response.compact_revision, response.header)
            watch.advance(gap.last)
            watch.deliver(gap)
            with self._lock:
                self._cancel(watch)
                self._enqueue(watch)
        elif response.canceled and not response.cancel_reason:
            text = "an administrator has cancelled the watch"
            self._end(watch, CallFailed(Code.ABORTED, text, str(endpoint), was_sent=True))
        elif response.canceled:
            error = cancellation_error(response, endpoint)
            if self._may_recover(error):
                raise error
            self._end(watch, error)
        elif response.events:
            self._on_events(watch, watch.consume_events(response))
        else:
            watch.report_progress(response.header.revision, is_periodic=True)

    def _on_created(self, response: rpc_pb2.WatchResponse, endpoint: Endpoint) -> None:
        with self._lock:
            assert self.stream
            watch = self._uncreated.popleft()
            watch.progress_requests_before_create = self.stream.progress_requests_before_create
            while self._uncreated and self._uncreated[0].is_ended:
                self._uncreated.popleft()
            if self._uncreated:
                self.stream.create(self._uncreated[0].create_request(next(self._ids)))
            if not response.canceled:
                watch.id = response.watch_id
                self._by_id[response.watch_id] = watch
                # Move the watch to the end, so that a new stream first creates the watches that are
                # still waiting.
                if watch in self._watches:
                    del self._watches[watch]
                    self._watches[watch] = None
            if watch.is_ended:
                self._cancel(watch)
                return
        try:
            if response.canceled:
                raise cancellation_error(response, endpoint)
            self._check_history(watch, response.header)
        except CallFailed as error:
            can_sign_in = bool(self._transport.config.user)
            if response.canceled and can_sign_in and self._needs_new_token(watch, error):
                if self._new_token_at == math.inf:
                    self._new_token_at = monotonic() + self._pause_seconds
                    self._pause_seconds = min(self._pause_seconds * 2, TOKEN_PAUSE_SECONDS_MAX)
                return
            if is_member_at_fault(error) or (self._may_recover(error) and not response.canceled):
                # Reopen the whole stream. Any other error ends only this watch.
                raise
            self._end(watch, error)
            return
        self._pause_seconds = PAUSE_SECONDS
        watch.denied_at = math.inf
        watch.created_revision = response.header.revision
        watch.deliver(Progress(watch.position))

    def _needs_new_token(self, watch: _Subscription, error: CallFailed) -> bool:
        """Whether a watch was refused only because the stream's auth token is outdated.

        etcd 3.4 reports an outdated token as a missing permission. So this method reads the watched
        keys: if the read succeeds, the user has the permission."""
        if is_token_expired(error):
            return True
        if not isinstance(error, Denied):
            return False
        key = watch.request.key or b"\0"
        end = watch.request.range_end
        try:
            self._count_keys(rpc_pb2.RangeRequest(key=key, range_end=end, serializable=True))
        except Denied:
            return False
        watch.denied_at = min(watch.denied_at, monotonic())
        return monotonic() < watch.denied_at + DENIED_SECONDS_MAX

    def _count_keys(self, request: rpc_pb2.RangeRequest) -> Any:
        request.count_only = True
        seconds = min(max(self._transport.config.timeout_seconds, READ_SECONDS_MIN), SECONDS_MAX)
        return run(self._transport.read(lambda s: s.kv.Range, request, seconds))

    def _check_history(self, watch: _Subscription, header: rpc_pb2.ResponseHeader) -> None:
        """Raise `Rewound` if the cluster's revision has gone back or its ID has changed. Otherwise
        record both in `watch.seen`."""
        seen = watch.seen
        # This member may just be lagging, so get the cluster's revision with a linearizable read.
        if header.revision < seen.revision:
            header = self._count_keys(rpc_pb2.RangeRequest(key=watch.request.key or b"\0")).header
        if header.revision < seen.revision:
            text = f"the cluster's revision went back from {seen.revision} to {header.revision}"
        elif seen.cluster_id and header.cluster_id not in (0, seen.cluster_id):
            text = f"the cluster's ID changed from {seen.cluster_id:x} to {header.cluster_id:x}"
        else:
            seen.revision = header.revision
            seen.cluster_id = header.cluster_id or seen.cluster_id
            return
        raise Rewound(Code.OUT_OF_RANGE, text, str(self.endpoint), was_sent=True)

    def _on_events(self, watch: _Subscription, update: Events) -> None:
        if not update.events:
            watch.deliver(Progress(watch.position))
            return
        with self._lock:
            watch.unread_bytes += update.size_bytes
            watch.deliver(update)
            if watch.unread_bytes <= UNREAD_BYTES_MAX:
                return

            def has_room() -> bool:
                is_over = watch.is_ended or self._transport.is_closed
                return is_over or watch.unread_bytes <= UNREAD_BYTES_MAX // 2

            # While this thread waits, gRPC's flow control stops the member from sending.
            while not self._changed.wait_for(has_room, SLOW_READER_SECONDS):
                if len(self._watches) > 1:
                    watch.is_paused = True
                    self.remove(watch)
                    return


class _TokenExpired(Exception):
    """Ends a stream so that it is opened again with a new auth token."""
