"""`Watch` and `AsyncWatch`, the events of a range as iterators."""

from __future__ import annotations

import weakref
from collections import deque
from typing import Self

from kvserver.client.errors import Compacted
from kvserver.client.key_calls import KeyCalls
from kvserver.client.key_ranges import Text, bounds
from kvserver.client.resumable_watch import Events, Gap, Progress, ResumableWatch, Resuming
from kvserver.client.waiting import deadline_in, run
from kvserver.client.watch_stream import COMPACTED
from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from kvserver.proto.kv_pb2 import Event


def watch_request(
    key: Text, end: Text, prefix: bool, start_revision: int, prev_kv: bool
) -> rpc_pb2.WatchCreateRequest:
    if start_revision < 0:
        raise ValueError("start_revision is negative")
    start, range_end = bounds(key, end, prefix)
    return rpc_pb2.WatchCreateRequest(
        key=start, range_end=range_end, start_revision=start_revision, prev_kv=prev_kv
    )


class _Watch:
    def __init__(self, client: KeyCalls, request: rpc_pb2.WatchCreateRequest) -> None:
        self._client = client
        self._request = request
        self._updates: ResumableWatch | None = None
        self._events: deque[Event] = deque()
        self._complete = request.start_revision - 1
        """The revision up to which all events are in `_events`, or were returned."""
        self._error: Exception | None = None
        self._is_closed = False

    @property
    def revision(self) -> int:
        """The revision up to which all events have been returned. A new watch can continue at
        `revision + 1`. It also advances, within seconds, when only other keys change. Use it in
        the thread or task that reads the events."""
        if self._events:
            return min(self._complete, self._events[0].kv.mod_revision - 1)
        revision = self._complete
        for update in (
            list(self._updates.updates.items) if self._updates and not self._error else ()
        ):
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
            # This read also reports a cluster that is unreachable or denies access.
            now = await self._client.revision(self._request.key)
            if not self._request.start_revision:
                self._complete = now
            # A watch that waits for a later revision would keep the others from advancing.
            start = min(self._complete, now) + 1
            self._updates = ResumableWatch(self._client.transport, self._request, start=start)
            weakref.finalize(self, self._updates.close)
            self._updates.open()
            if self._is_closed:
                self.close()
        return self._updates

    async def _take(self, timeout_seconds: float | None, *, is_batch: bool) -> list[Event]:
        deadline, events = deadline_in(timeout_seconds), self._events
        while not (events and (not is_batch or events[0].kv.mod_revision <= self._complete)):
            if self._is_closed or not await self._receive(deadline):
                return []
        if self._is_closed:
            return []
        taken = [events.popleft()]
        while is_batch and events and events[0].kv.mod_revision == taken[0].kv.mod_revision:
            taken.append(events.popleft())
        return taken

    async def _receive(self, deadline: float) -> bool:
        """Take one update. A watch that has failed raises its error again."""
        if self._error:
            raise self._error
        updates = await self._start()
        try:
            update = await updates.take(deadline)
            if isinstance(update, Gap) and update.last > self._complete:
                updates.close()
                text = f"etcdserver: mvcc: {COMPACTED}"
                raise Compacted(Code.OUT_OF_RANGE, text, str(updates.endpoint), was_sent=True)
        except Exception as error:
            self._error = error
            raise
        if isinstance(update, Events):
            self._events.extend(e for e in update.events if e.kv.mod_revision > self._complete)
        if update:
            self._complete = max(self._complete, update.revision - 1)
        return update is not None


class Watch(_Watch):
    """The changes of some keys, as `Event`s in order, without gaps or duplicates.

    Use it with `with` and `for`. It continues at any member after a failure, for as long as that
    takes. It raises `Compacted` if events were compacted before they were read, `Rewound` if the
    cluster has lost its history, and another `CallFailed` if it can't continue. The iteration ends
    when the watch or its client is closed. One thread may read it."""

    def get(self, timeout_seconds: float | None = None) -> Event | None:
        """Return the next event; None if there is none in time, or if the watch is closed."""
        return next(iter(run(self._take(timeout_seconds, is_batch=False))), None)

    def get_batch(self, timeout_seconds: float | None = None) -> list[Event]:
        """Return all events of the next revision, such as those of one transaction. The list is
        empty if there are none in time, or if the watch is closed."""
        return run(self._take(timeout_seconds, is_batch=True))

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
        """Return the next event; None if there is none in time, or if the watch is closed."""
        return next(iter(await self._take(timeout_seconds, is_batch=False)), None)

    async def get_batch(self, timeout_seconds: float | None = None) -> list[Event]:
        """Return all events of the next revision; see `Watch.get_batch`."""
        return await self._take(timeout_seconds, is_batch=True)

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
