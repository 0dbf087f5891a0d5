"""`Watch`, the events of a range as a blocking or asynchronous iterator."""

from __future__ import annotations

import logging
import sys
import threading
import weakref
from collections import deque
from concurrent.futures import Future
from typing import Self

from kvserver.client.errors import CallFailed, Compacted, TlsFailed
from kvserver.client.key_calls import KeyCalls
from kvserver.client.resumable_watch import Events, Gap, ResumableWatch, Resuming
from kvserver.client.waiting import Inbox, in_thread, monotonic, run
from kvserver.client.watch_stream import COMPACTED
from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from kvserver.proto.kv_pb2 import Event

log = logging.getLogger("kvserver.client")


class Watch:
    """The changes of some keys, as `Event`s in order, without gaps or duplicates.

    Use it with `with` and `for`, or with `async with` and `async for`. It continues at any member
    after a failure, for as long as that takes. It raises `Compacted` if events were compacted
    before they were read, and another `CallFailed` if it can't continue. The iteration ends when
    the watch or its client is closed. One thread or task may read it."""

    def __init__(self, client: KeyCalls, request: rpc_pb2.WatchCreateRequest) -> None:
        self._client = client
        self._request = request
        self._reader: _Reader | None = None
        self._events: deque[Event] = deque()
        self._is_waiting = self._is_closed = False

    def get(self, timeout_seconds: float | None = None) -> Event | None:
        """Return the next event; None if there is none in time, or if the watch is closed."""
        return run(self.aget(timeout_seconds))

    async def aget(self, timeout_seconds: float | None = None) -> Event | None:
        """The asyncio form of `get`. No event is lost if it is cancelled."""
        deadline = None if timeout_seconds is None else monotonic() + timeout_seconds
        while not self._events and not self._is_closed:
            reader = await self._start()
            if not self._is_waiting:
                self._is_waiting = True
                reader.wanted.release()
            batch = await reader.batches.take(deadline and deadline - monotonic())
            if batch is None:
                return None
            self._is_waiting = False
            if not batch or isinstance(batch, Exception):
                self.close()
            if isinstance(batch, Exception):
                raise batch
            self._events.extend(batch)
        return None if self._is_closed else self._events.popleft()

    def close(self) -> None:
        """End the watch. Any thread may call this."""
        self._is_closed = True
        # While the interpreter exits, its other threads are frozen and may hold locks.
        if self._reader and not sys.is_finalizing():
            self._reader.close()

    async def _start(self) -> _Reader:
        if self._reader is None:
            # This read also reports a cluster that is unreachable or denies access.
            revision = await self._client.revision(self._request.key)
            start = self._request.start_revision or revision + 1
            watch = ResumableWatch(self._client.transport, self._request, start=start)
            self._reader = _Reader(watch)
            weakref.finalize(self, self._reader.close)
            if self._is_closed:
                self.close()
        return self._reader

    def __enter__(self) -> Self:
        return run(self.__aenter__())

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        if (event := self.get()) is None:
            raise StopIteration
        return event

    async def __aenter__(self) -> Self:
        await self._start()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        if (event := await self.aget()) is None:
            raise StopAsyncIteration
        return event


class _Reader:
    """A thread that reads one batch of events for each release of `wanted`, so that events don't
    pile up in memory. An empty batch is the end."""

    def __init__(self, watch: ResumableWatch) -> None:
        self.wanted = threading.Semaphore(0)
        self.batches = Inbox[list[Event] | Exception]()
        self._watch = watch
        self._is_closed = False
        in_thread(self._read).add_done_callback(self._end)

    def close(self) -> None:
        self._is_closed = True
        self._watch.close()
        self.batches.put([])
        self.wanted.release()

    def _end(self, thread: Future[None]) -> None:
        error = thread.exception()
        self.batches.put(error if isinstance(error, Exception) and not self._is_closed else [])

    def _read(self) -> None:
        for update in self._watch:
            if isinstance(update, Events):
                self.wanted.acquire()
                if self._is_closed:
                    return
                self.batches.put(update.events)
            elif isinstance(update, Gap):
                text = f"etcdserver: mvcc: {COMPACTED}"
                raise Compacted(Code.OUT_OF_RANGE, text, str(self._watch.endpoint), was_sent=True)
            elif isinstance(update, Resuming):
                _report(update.error, update.revision)


def _report(error: CallFailed, revision: int) -> None:
    if isinstance(error, TlsFailed):
        raise error
    log.info("The watch resumes at revision %d after: %s", revision, error)
