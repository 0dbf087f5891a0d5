"""Bounds the memory of all connections and requests, whatever their state.

Memory is counted in one of two ways. If closing a connection would free it, it is *held* by that
connection, and the largest holder is closed at the limit. Rejecting new connections instead would
let one client lock out all others. A view can't be stopped, so its memory is *running* until it
ends, even if its client has left, and further requests wait at the limit. One large request may
run outside the limit, or a stream of small ones would keep an upload waiting forever.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Hashable
from contextvars import Context
from typing import Generic, Protocol, TypeVar

BYTES_MAX = 192 * 2**20
"""The limit for each of held memory, running memory and garbage. The largest request must fit."""

LARGE_REQUEST_BYTES = 8 * 2**20

Owner = TypeVar("Owner")


class Holder(Protocol):
    def abort(self) -> None:
        """Close the connection, and call `MemoryBudget.forget`."""

    def start_request(self) -> None:
        """Start the request that has waited for room."""


class Sizes(Generic[Owner]):
    """Sizes by owner, and their sum. The least recently updated owner comes first."""

    def __init__(self) -> None:
        self.by_owner: dict[Owner, int] = {}
        self.total_bytes = 0

    def set(self, owner: Owner, size_bytes: int) -> None:
        self.total_bytes += size_bytes - self.by_owner.pop(owner, 0)
        if size_bytes:
            self.by_owner[owner] = size_bytes


class MemoryBudget:
    """Used only on the event loop. `waiting_max` limits the connections that have no handler, and
    thereby the open files."""

    def __init__(self, waiting_max: int) -> None:
        self._waiting_max = waiting_max
        self._waiting: Sizes[Holder] = Sizes()
        self._queued: dict[Holder, int] = {}
        self._held: Sizes[Holder] = Sizes()
        self._running: Sizes[Hashable] = Sizes()
        self._garbage_bytes = 0
        self._is_start_scheduled = False

    def set_held(self, holder: Holder, size_bytes: int, *, is_waiting: bool) -> None:
        self._held.set(holder, size_bytes)
        self._waiting.set(holder, size_bytes if is_waiting else 0)
        if len(self._waiting.by_owner) > self._waiting_max:
            next(iter(self._waiting.by_owner)).abort()
        while self._held.total_bytes > BYTES_MAX:
            # Many small unfinished requests must not displace every larger response.
            group = self._waiting if self._waiting.total_bytes > BYTES_MAX // 2 else self._held
            max(group.by_owner, key=group.by_owner.__getitem__).abort()

    def set_running(self, handler: Hashable, size_bytes: int) -> None:
        self._running.set(handler, size_bytes)
        if not size_bytes:
            self._schedule_start()

    def enqueue(self, holder: Holder, size_bytes: int) -> None:
        """Start the holder's request as soon as `size_bytes` more may run."""
        self._queued[holder] = size_bytes
        self._schedule_start()

    def forget(self, holder: Holder) -> None:
        self._held.set(holder, 0)
        self._waiting.set(holder, 0)
        self._queued.pop(holder, None)

    def add_garbage(self, size_bytes: int) -> None:
        """Ended requests are in reference cycles, and Python collects by count, not by size."""
        self._garbage_bytes += size_bytes
        if self._garbage_bytes > BYTES_MAX:
            self._garbage_bytes = 0
            gc.collect()

    def _schedule_start(self) -> None:
        if self._queued and not self._is_start_scheduled:
            self._is_start_scheduled = True
            # The caller's context would give its request's thread to the new requests.
            asyncio.get_running_loop().call_soon(self._start_queued, context=Context())

    def _start_queued(self) -> None:
        self._is_start_scheduled = False
        largest_bytes = max(self._running.by_owner.values(), default=0)
        for holder, size_bytes in list(self._queued.items()):
            counted_bytes = self._running.total_bytes + size_bytes
            if (exempt_bytes := max(largest_bytes, size_bytes)) >= LARGE_REQUEST_BYTES:
                counted_bytes -= exempt_bytes
            if holder in self._queued and counted_bytes <= BYTES_MAX:
                largest_bytes = exempt_bytes
                del self._queued[holder]
                holder.start_request()
