"""`Watch` and `AsyncWatch`, the iterators over events that a client's `watch` method returns.

Both read from a `ResumableWatch`, which reconnects after errors. It delivers *updates*: batches of
events, and reports about its progress. This module returns the events from these updates, one event
or one revision at a time."""

from __future__ import annotations

import asyncio
import weakref
from typing import Self

from kvserver.client.errors import Compacted
from kvserver.client.key_calls import KeyCalls
from kvserver.client.key_ranges import Text, bounds
from kvserver.client.resumable_watch import Events, Gap, Progress, ResumableWatch, Resuming
from kvserver.client.waiting import (
    deadline_in,
    is_blocking,
    monotonic,
    require_threads,
    run,
)
from kvserver.client.watch_stream import COMPACTED
from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from kvserver.proto.kv_pb2 import Event

YIELD_SECONDS = 0.005
"""How often a task that reads a backlog of events lets other tasks run."""


def watch_request(
    key: Text, end: Text, prefix: bool, start_revision: int, prev_kv: bool
) -> rpc_pb2.WatchCreateRequest:
    """Return the request for the arguments of `Client.watch`. Raises ValueError if
    `start_revision` is negative, or if both `end` and `prefix` are given."""
    if start_revision < 0:
        raise ValueError(f"start_revision must not be negative, but is {start_revision}")
    start, range_end = bounds(key, end, prefix)
    return rpc_pb2.WatchCreateRequest(
        key=start, range_end=range_end, start_revision=start_revision, prev_kv=prev_kv
    )


class _Watch:
    """The state that `Watch` and `AsyncWatch` share.

    An exception from a signal handler must not lose an event. So related attributes change in one
    assignment, and a public method counts events as returned only in its last step."""

    def __init__(self, client: KeyCalls, request: rpc_pb2.WatchCreateRequest) -> None:
        self._client = client
        self._request = request
        self._updates: ResumableWatch | None = None
        self._events: list[Event] = []
        self._returned = 0
        """How many of `_events` were returned."""
        self._last_update: object = None
        """The last update that was processed. If an exception has left that update in the queue,
        `_receive` sees it again and must skip it."""
        self._complete_revision = request.start_revision - 1
        """The revision up to which all events are in `_events`, or were returned."""
        self._error: Exception | None = None
        self._is_closed = False
        self._yield_at = 0.0

    @property
    def revision(self) -> int:
        """The revision up to which all events have been returned. A new watch can continue at
        `revision + 1`. It also advances, within seconds, when only other keys change. Use it in
        the thread or task that reads the events."""
        if self._returned < len(self._events):
            return min(self._complete_revision, self._events[self._returned].kv.mod_revision - 1)
        revision = self._complete_revision
        unread = []
        if self._updates and not self._error:
            unread = list(self._updates.updates.items)
        # Unread progress reports count too, up to the first update of another kind. An update's
        # `revision` is the first revision that hasn't been delivered completely.
        for update in unread:
            if not isinstance(update, Progress | Resuming):
                break
            revision = max(revision, update.revision - 1)
        return max(revision, 0)

    def close(self) -> None:
        """End the watch. Any thread may call this."""
        self._is_closed = True
        if self._updates:
            self._updates.close()

    async def _start(self) -> ResumableWatch:
        if self._updates is None:
            require_threads()
            # This read also reports a cluster that is unreachable or denies access.
            now = await self._client.revision(self._request.key)
            if not self._request.start_revision:
                self._complete_revision = now
            # Never start at a future revision, because such a watch would stop the progress of the
            # other watches on the stream. `_receive` drops the events that are too early.
            start = min(self._complete_revision, now) + 1
            self._updates = ResumableWatch(self._client.transport, self._request, start=start)
            weakref.finalize(self, self._updates.close)
            self._updates.open()
            if self._is_closed:
                self.close()
        return self._updates

    async def _peek(
        self, timeout_seconds: float | None, *, is_batch: bool
    ) -> tuple[list[Event], int]:
        """Wait for the next event or, with `is_batch`, for all events of the next revision. Return
        the events, and the value that the caller must store in `_returned` to consume them."""
        deadline = deadline_in(timeout_seconds)
        if not is_blocking.get() and monotonic() >= self._yield_at:
            await asyncio.sleep(0)
            self._yield_at = deadline_in(YIELD_SECONDS)
        while not self._is_closed:
            events = self._events
            first = self._returned
            if first < len(events):
                end = first + 1
                if not is_batch:
                    return events[first:end], end
                revision = events[first].kv.mod_revision
                if revision <= self._complete_revision:
                    while end < len(events) and events[end].kv.mod_revision == revision:
                        end += 1
                    return events[first:end], end
            if not await self._receive(deadline):
                break
        return [], self._returned

    async def _receive(self, deadline: float) -> bool:
        """Wait for one update, and add its events to `_events`. Return False at the deadline, or if
        the watch is closed. If the watch has failed, every call raises its error."""
        if self._error:
            raise self._error
        updates = await self._start()
        update = await updates.peek(deadline)
        if isinstance(update, Gap) and update.last > self._complete_revision:
            text = f"etcdserver: mvcc: {COMPACTED}"
            update = Compacted(Code.OUT_OF_RANGE, text, str(updates.endpoint), was_sent=True)
        if isinstance(update, Exception):
            self._error = update
            updates.close()
            raise update
        if update is None:
            return False
        if update is not self._last_update:
            events = self._events[self._returned :]
            complete = max(self._complete_revision, update.revision - 1)
            if isinstance(update, Events):
                events += [
                    event
                    for event in update.events
                    if event.kv.mod_revision > self._complete_revision
                ]
            # One assignment, so that a KeyboardInterrupt can't lose or repeat an event.
            self._events, self._returned, self._complete_revision, self._last_update = (
                events,
                0,
                complete,
                update,
            )
        updates.drop(update)
        return True


class Watch(_Watch):
    """The changes of some keys, as `Event`s in order, without gaps or duplicates.

    Open the watch in a `with` block, and iterate over it in one thread. The iteration ends when the
    watch or its client is closed. If a member fails, the watch reconnects to any member, and
    retries without a time limit.

    It raises `Compacted` if events were compacted before they were read, `Rewound` if the cluster
    has lost its history, and another `CallFailed` if it can't continue. After an exception from a
    signal handler, such as KeyboardInterrupt, the next call continues at the same event."""

    def get(self, timeout_seconds: float | None = None) -> Event | None:
        """Return the next event; None if there is none in time, or if the watch is closed.
        Raises `Compacted` or another `CallFailed` if the watch can't continue."""
        events, self._returned = run(self._peek(timeout_seconds, is_batch=False))
        return events[0] if events else None

    def get_batch(self, timeout_seconds: float | None = None) -> list[Event]:
        """Return all events of the next revision, such as those of one transaction. The list is
        empty if there are none in time, or if the watch is closed.
        Raises `Compacted` or another `CallFailed` if the watch can't continue."""
        events, self._returned = run(self._peek(timeout_seconds, is_batch=True))
        return events

    def __enter__(self) -> Self:
        run(self._start())
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        if (event := self.get()) is None:
            raise StopIteration
        return event


class AsyncWatch(_Watch):
    """A `Watch` for `async with` and `async for`. No event is lost if its reader is cancelled."""

    async def get(self, timeout_seconds: float | None = None) -> Event | None:
        """Return the next event; None if there is none in time, or if the watch is closed.
        Raises `Compacted` or another `CallFailed` if the watch can't continue."""
        events, self._returned = await self._peek(timeout_seconds, is_batch=False)
        return events[0] if events else None

    async def get_batch(self, timeout_seconds: float | None = None) -> list[Event]:
        """Return all events of the next revision; see `Watch.get_batch`."""
        events, self._returned = await self._peek(timeout_seconds, is_batch=True)
        return events

    async def __aenter__(self) -> Self:
        await self._start()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        if (event := await self.get()) is None:
            raise StopAsyncIteration
        return event
