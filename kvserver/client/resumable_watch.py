"""A watch that reconnects after errors without missing events.

It resumes after the last fully received revision, on any member that answers. If the next events
were compacted meanwhile, it yields a `Gap` and continues after them. A permanent error raises
`CallFailed`."""

from __future__ import annotations

import threading
from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from typing import Any

from kvserver.client.config import Endpoint
from kvserver.client.errors import TRANSIENT_CODES, CallFailed, is_member_at_fault, is_token_expired
from kvserver.client.transport import Transport
from kvserver.client.waiting import run
from kvserver.client.watch_stream import (
    BATCH_REVISIONS,
    WatchStream,
    cancellation_error,
    refuse_proxy,
)
from kvserver.errors import Code
from kvserver.proto import rpc_pb2

PAUSE_SECONDS = 0.2
PAUSE_SECONDS_MAX = 3.0


@dataclass(frozen=True, slots=True)
class Progress:
    """A watch update: the watch is established and will deliver every event from `revision` on.
    `is_progress` is set if a member's progress notification caused the update."""

    revision: int
    is_progress: bool = field(default=False, compare=False)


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


@dataclass(frozen=True, slots=True)
class Events:
    """A watch update: a batch of `mvccpb.Event` messages in revision order."""

    events: list[Any]
    header: rpc_pb2.ResponseHeader = field(default_factory=rpc_pb2.ResponseHeader, compare=False)


WatchUpdate = Progress | Resuming | Gap | Events


class ResumableWatch:
    """A watch that reconnects after errors and continues at `next_revision`. Iterate over it in one
    thread; `close` is thread-safe."""

    def __init__(
        self, transport: Transport, request: rpc_pb2.WatchCreateRequest, *, start: int
    ) -> None:
        assert start > 0, "a resumable watch begins at a known revision"
        self._transport = transport
        self._request = request
        self._closed = threading.Event()
        self._stream: WatchStream | None = None
        self.next_revision = start
        self._seen = self._delivered = 0
        """Event counts for a revision that arrives in fragments: `_seen` were received on the
        current stream, and `_delivered` were yielded. They prevent duplicates after a reconnect."""

    @property
    def endpoint(self) -> Endpoint | None:
        """The endpoint of the current or last stream."""
        stream = self._stream
        return stream.endpoint if stream else None

    def close(self) -> None:
        self._closed.set()
        stream = self._stream
        if stream is not None:
            stream.close()

    def request_progress(self) -> None:
        """Request a progress notification. It arrives as a `Progress` with `is_progress`."""
        stream = self._stream
        if stream is not None:
            stream.request_progress()

    def __iter__(self) -> Iterator[WatchUpdate]:
        pause = PAUSE_SECONDS
        renews_token = False
        while not self._closed.is_set():
            try:
                for item in self._read_stream():
                    pause, renews_token = PAUSE_SECONDS, False
                    yield item
                failure = self._transport.unavailable("the member ended the watch")
            except CallFailed as error:
                failure = error
                # etcd 3.4 reports an expired token as a missing permission.
                is_denied = is_token_expired(error) or error.code is Code.PERMISSION_DENIED
                renews_token = is_denied and not renews_token
                if renews_token:
                    self._transport.forget_token()
                elif error.code not in TRANSIENT_CODES and not is_member_at_fault(error):
                    raise
            if self._closed.is_set() or self._transport.is_closed:
                return
            if not renews_token:
                yield Resuming(self.next_revision, failure)
            self._closed.wait(pause)
            pause = min(pause * 2, PAUSE_SECONDS_MAX)

    def _read_stream(self) -> Iterator[WatchUpdate]:
        """Open one watch stream and yield its updates until it ends."""
        endpoint = run(self._transport.reachable())
        # A member without a leader receives no new events: an error is better, so that another
        # member is tried (§7).
        stream = self._stream = WatchStream(
            self._transport, endpoint, needs_leader=True, probes_idle=True
        )
        try:
            if self._closed.is_set():  # before `close` could see this stream
                return
            self._create(stream)
            skip, self._seen = self._delivered, 0
            for response in stream:
                if response.created and response.canceled:
                    raise cancellation_error(response, endpoint)
                if response.created:
                    self._check_backlog(endpoint, response.header.revision)
                    yield Progress(self.next_revision)
                elif response.compact_revision:
                    yield Gap(self.next_revision, response.compact_revision, response.header)
                    self.next_revision = response.compact_revision + 1
                    self._delivered = skip = 0
                    self._create(stream)
                elif response.canceled:
                    raise cancellation_error(response, endpoint)
                elif response.events:
                    skip = yield from self._deliver(response, skip)
                else:  # progress: no events up to this revision (spec/watch.md W12)
                    self.next_revision = max(self.next_revision, response.header.revision + 1)
                    yield Progress(self.next_revision, is_progress=True)
                if self._closed.is_set():
                    return
        except CallFailed as error:
            if is_member_at_fault(error):  # a learner or a member without a leader answers probes
                self._transport.mark_failed(endpoint)
            raise
        finally:
            stream.close()

    def _check_backlog(self, endpoint: Endpoint, revision: int) -> None:
        """etcd's gRPC proxy combines a watch with an equal one after the first batch of past
        events, and drops the other batches."""
        if revision - self.next_revision >= BATCH_REVISIONS:
            refuse_proxy(self._transport, endpoint, self._request.key, self._request.range_end)

    def _deliver(
        self, response: rpc_pb2.WatchResponse, skip: int
    ) -> Generator[WatchUpdate, None, int]:
        events = list(response.events)
        newest = events[-1].kv.mod_revision
        if response.fragment:
            if newest != self.next_revision:
                self.next_revision, self._delivered, self._seen = newest, 0, 0
            self._seen += sum(event.kv.mod_revision == newest for event in events)
            self._delivered = max(self._delivered, self._seen)
        else:
            self.next_revision, self._delivered, self._seen = newest + 1, 0, 0
        if len(events) > skip:
            yield Events(events[skip:], response.header)
        return max(0, skip - len(events))

    def _create(self, stream: WatchStream) -> None:
        request = rpc_pb2.WatchCreateRequest()
        request.CopyFrom(self._request)
        request.start_revision = self.next_revision
        request.progress_notify = True
        stream.create(request)
