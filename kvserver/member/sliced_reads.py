"""Runs long reads, such as large ranges and hashes, in steps that don't block the event loop.

Writes are applied between the steps; MVCC keeps the result consistent.

A response must fit into the memory budget that all clients share, but its size isn't known in
advance. So a read reserves memory as it grows:

1. A small read reserves nothing.
2. When the collected records outgrow the reservation, the read reserves twice their size.
3. If the budget has no room, the read frees its records, waits for the reservation, and starts
   again. A waiting read holds no memory, so reads can't deadlock."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from kvserver import errors
from kvserver.member.disk.read_ahead import ReadAhead
from kvserver.member.proposals import Waiter
from kvserver.observability.histogram import Histogram, exponential
from kvserver.platform.scheduler import Job, WorkQueue, do_nothing
from kvserver.storage.backend.api import UpcomingRecords
from kvserver.storage.mvcc import range_cursor
from kvserver.transport.memory_share import ORDINARY_BYTES, SMALL_BYTES
from kvserver.transport.remote import Remote


class Cursor(Protocol):
    """A read of the store that is executed in several steps."""

    def step(self) -> bool:
        """Read more. Return whether the read is complete."""

    def upcoming(self) -> UpcomingRecords | None:
        """Return the records that the next step reads and that may not be in memory."""


class Caller(Waiter, Protocol):
    """A client's RPC that waits for the result of a read, and may be cancelled."""

    on_cancel: Callable[[], object] | None

    @property
    def cancelled(self) -> bool: ...

    @property
    def remote(self) -> Remote: ...

    @property
    def response_copies(self) -> int:
        """The memory that the call needs, as a multiple of the size of its response."""

    def fail_with(self, error: BaseException) -> None:
        """End the call as if its handler had raised `error`."""


@dataclass(slots=True, eq=False)
class _Read:
    """A read in progress, and the RPC that waits for its result. This object must not be part of a
    reference cycle, because compactions wait until it is freed (storage/mvcc/compaction.py)."""

    cursor: Cursor
    call: Caller
    reply: Callable[[], bytes | None]
    close: Callable[[], None]
    is_write: bool
    store_generation: int
    reserved_bytes: int = 0
    """The response size that the read has reserved in the memory budget, or waits to reserve."""
    is_next_step_loaded: bool = False
    """Whether the records for this read's next step have been loaded into memory."""


class SlicedReads:
    """Runs large reads in short steps, within the memory budget. Used only on the event loop."""

    def __init__(self, queue: WorkQueue, read_ahead: ReadAhead) -> None:
        self.read_ahead = read_ahead
        self.store_generation = 0
        """Counts how often a snapshot from the leader has replaced the store. Reads that started
        before a replacement are aborted."""
        self.hash_seconds = Histogram(exponential(0.01, 2, 15))
        self.hash_rev_seconds = Histogram(exponential(0.01, 2, 15))
        self.backup_seconds = Histogram(exponential(0.01, 2, 17))
        self._queue = queue

    def run(
        self,
        cursor: Cursor,
        call: Caller,
        reply: Callable[[], bytes | None],
        close: Callable[[], None] = do_nothing,
    ) -> None:
        """Run the read `cursor` in short steps, then send the result of `reply()` to `call`.
        Nothing is sent if `reply()` returns None. If the read is abandoned, `close` is called."""
        self._resume(_Read(cursor, call, reply, close, False, self.store_generation))

    def start(
        self,
        cursor: range_cursor.Cursor,
        call: Caller,
        reply: Callable[[], bytes | None],
        *,
        is_write: bool = False,
    ) -> None:
        """Like `run`, but take the first step at once. `is_write` says that the RPC has already
        changed data, so it must not fail with a retryable error."""
        read = _Read(cursor, call, reply, do_nothing, is_write, self.store_generation)
        if self._step(read, may_read_ahead=False):
            self._resume(read)

    def _resume(self, read: _Read) -> None:
        Job(self._queue, partial(self._step, read, may_read_ahead=True)).wake()

    def _step(self, read: _Read, *, may_read_ahead: bool) -> bool:
        """Execute one step of `read`, and end its call if the read completes or fails. Return
        whether the caller must schedule the next step."""
        try:
            if read.call.cancelled:
                read.close()
            elif read.store_generation != self.store_generation:
                read.close()
                # A write fails with Timeout, because clients retry after LeaderChanged, and the
                # write would then be applied twice.
                raise errors.Timeout if read.is_write else errors.LeaderChanged
            elif may_read_ahead and self._start_read_ahead(read):
                return False
            else:
                read.is_next_step_loaded = False
                is_complete = read.cursor.step()
                if self._reserve_memory_or_wait(read, is_complete):
                    return False
                if not is_complete:
                    return True
                body = read.reply()
                if body is not None:
                    read.call.reply(body)
        except errors.RequestError as error:
            read.call.fail(error.code, error.message)
        except Exception as error:  # a read changes nothing, so the member can continue
            read.close()
            read.call.fail_with(error)
        if read.reserved_bytes:
            read.call.remote.responses.release(read)
        return False

    def _reserve_memory_or_wait(self, read: _Read, is_complete: bool) -> bool:
        """Reserve memory for the records that the read has collected. If there is no room, suspend
        the read until there is, and return True."""
        cursor = read.cursor
        call = read.call
        if not isinstance(cursor, range_cursor.Cursor) or cursor.answer.held_bytes <= SMALL_BYTES:
            return False
        size = cursor.answer.size_bytes() if is_complete else cursor.answer.held_bytes
        previous_bytes = read.reserved_bytes
        if size <= max(SMALL_BYTES, previous_bytes):
            return False
        size = max(size, cursor.answer.held_bytes)
        if not is_complete:
            # Reserve twice the size. But a reservation above ORDINARY_BYTES counts as "large", and
            # may wait longer. So exceed that limit only if the records themselves exceed it.
            size = 2 * size if size > ORDINARY_BYTES else min(2 * size, ORDINARY_BYTES)
        read.reserved_bytes = size
        copies = call.response_copies
        account = call.remote.responses
        # A read that has just turned out to be large must not overtake other large reads that wait.
        has_become_large = previous_bytes <= ORDINARY_BYTES < size
        must_queue = previous_bytes == 0 or has_become_large
        has_turn = not must_queue or account.has_turn(size)
        account.release(read)
        if has_turn and account.fits(size, copies):
            account.hold(read, size * copies)
            return False
        cursor.suspend()
        account.wait(read, size, partial(self._memory_granted, read), copies)
        call.on_cancel = partial(account.release, read)
        return True

    def _memory_granted(self, read: _Read) -> None:
        read.call.on_cancel = None
        self._resume(read)

    def _start_read_ahead(self, read: _Read) -> bool:
        """Start loading the read's next records from disk if needed. Return whether it must
        wait."""
        if read.is_next_step_loaded or not self.read_ahead.is_active:
            return False
        read.is_next_step_loaded = True
        return self.read_ahead.begin(read.cursor.upcoming(), partial(self._resume, read))
