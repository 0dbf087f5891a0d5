"""Runs reads that are too long for one callback, such as large ranges and hashes, in steps.

Writes are applied between the steps; MVCC keeps the result consistent.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from kvserver import errors
from kvserver.member.disk.read_ahead import ReadAhead
from kvserver.member.proposals import Waiter
from kvserver.observability.histogram import Histogram, exponential
from kvserver.platform.scheduler import Job, WorkQueue, do_nothing
from kvserver.storage.backend.api import Upcoming
from kvserver.storage.mvcc import range_cursor

LONG_READS_MAX: Final = 8
HELD_BYTES_MAX = 128 * 1024 * 1024  # not Final: tests change it
"""The limit for the records that unfinished reads hold, apart from the read with the most. A read
that exceeds it frees its records, and starts again when another one has ended."""
FEW_BYTES: Final = 16 * 1024
"""A read that holds no more than this isn't counted."""


class Cursor(Protocol):
    """A read of the store that is executed in several steps."""

    def step(self) -> bool:
        """Read more. Return whether the read is complete."""

    def upcoming(self) -> Upcoming | None:
        """Return the records that the next step reads and that may not be in memory."""


class Caller(Waiter, Protocol):
    """A client's RPC that waits for the result of a read, and may be cancelled."""

    on_cancel: Callable[[], object] | None

    @property
    def cancelled(self) -> bool: ...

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
    is_long: bool
    is_write: bool
    store_generation: int
    is_read_ahead: bool = False
    """Whether the records for this read's next step have been loaded into memory."""


class SlicedReads:
    """Runs large reads in short steps, and limits how many run at once. Used only on the event
    loop."""

    def __init__(self, queue: WorkQueue, read_ahead: ReadAhead) -> None:
        self.read_ahead = read_ahead
        self.store_generation = 0
        """Counts how often a snapshot from the leader has replaced the store. Reads that started
        before a replacement are aborted."""
        self.hash_seconds = Histogram(exponential(0.01, 2, 15))
        self.hash_rev_seconds = Histogram(exponential(0.01, 2, 15))
        self.backup_seconds = Histogram(exponential(0.01, 2, 17))
        self._queue = queue
        self._long_reads = 0
        self._waiting = [OrderedDict[Caller, Callable[[], None]]() for _ in range(2)]
        """The long reads that wait, and the long responses to writes. The two take turns."""
        self._is_turn_of_writes = False
        self._held: dict[_Read, int] = {}
        """The bytes that each running read holds."""
        self._restarted: OrderedDict[_Read, None] = OrderedDict()
        self._admission = Job(queue, self._admit_next)
        self._is_admitting = False

    def run(
        self,
        cursor: Cursor,
        call: Caller,
        reply: Callable[[], bytes | None],
        close: Callable[[], None] = do_nothing,
        *,
        is_long: bool = True,
    ) -> None:
        """Run the read `cursor` in short steps, then send the result of `reply()` to `call`.
        Nothing is sent if `reply()` returns None. If the read is abandoned, `close` is called.

        With `is_long`, the read counts towards the limit on concurrent long reads."""
        read = _Read(cursor, call, reply, close, False, False, self.store_generation)
        self._continue(read, is_long)

    def start(
        self,
        cursor: range_cursor.Cursor,
        call: Caller,
        reply: Callable[[], bytes | None],
        is_long: Callable[[], bool],
        *,
        is_write: bool = False,
    ) -> None:
        """Like `run`, but take the first step at once, unless a long read has to wait. `is_write`
        says that the RPC has already changed data, so it must not fail with a retryable error."""
        read = _Read(cursor, call, reply, do_nothing, False, is_write, self.store_generation)
        if self.is_full and is_long():
            cursor.hold()
            self.when_free(call, partial(self._continue, read, True), is_write=is_write)
        elif self._try_step(read, may_wait=False):
            self._continue(read, is_long())

    def _continue(self, read: _Read, is_long: bool) -> None:
        read.is_long = is_long
        self._long_reads += is_long
        if self._has_room(read):
            self._resume(read)

    def _has_room(self, read: _Read) -> bool:
        """Count the memory of an unfinished read. Return False if the read had to be restarted."""
        cursor, held = read.cursor, self._held
        if not isinstance(cursor, range_cursor.Cursor) or cursor.answer.held_bytes <= FEW_BYTES:
            return True
        held[read] = size = cursor.answer.held_bytes
        largest = max(held.values())
        if sum(held.values()) - largest <= HELD_BYTES_MAX:
            return True
        if size == largest and list(held.values()).count(size) == 1:
            return True
        del held[read]
        cursor.restart()
        self._restarted[read] = None
        read.call.on_cancel = partial(self._resume_restarted, read)  # its next step ends it
        if read.is_write:
            self._restarted.move_to_end(read, last=False)
        return False

    def _resume_restarted(self, read: _Read) -> None:
        del self._restarted[read]
        read.call.on_cancel = None
        self._held[read] = 0  # so that its end resumes the next one
        self._resume(read)

    @property
    def is_full(self) -> bool:
        """Whether a new long read must wait for `when_free`, because too many are running or others
        are already waiting. The limit bounds the records that the garbage collector traverses."""
        has_queue = any(self._waiting) and not self._is_admitting
        return has_queue or self._long_reads >= LONG_READS_MAX

    def when_free(self, call: Caller, begin: Callable[[], None], *, is_write: bool = False) -> None:
        """Call `begin` when a long read may start. It is dropped as soon as `call` is cancelled,
        because the request then no longer counts towards the memory limit of the connections."""
        if not call.cancelled:
            self._waiting[is_write][call] = begin
            call.on_cancel = partial(self._waiting[is_write].pop, call)

    def _admit_next(self) -> bool:
        if not any(self._waiting) or self._long_reads >= LONG_READS_MAX:
            return False
        turn = self._is_turn_of_writes = not self._is_turn_of_writes
        call, begin = (self._waiting[turn] or self._waiting[not turn]).popitem(last=False)
        call.on_cancel = None
        self._is_admitting = True
        begin()
        self._is_admitting = False
        return True

    def _resume(self, read: _Read) -> None:
        Job(self._queue, partial(self._step, read)).wake()

    def _step(self, read: _Read) -> bool:
        return self._try_step(read, may_wait=True) and self._has_room(read)

    def _try_step(self, read: _Read, *, may_wait: bool) -> bool:
        """Execute one step of `read`, and end its call if need be. Return whether the caller
        must schedule the next step."""
        try:
            if may_wait and self._waits_for_disk(read):
                return False
            if not self._advance(read):
                return True
        except errors.RequestError as error:
            read.call.fail(error.code, error.message)
        except Exception as error:  # a read changes nothing, so the member can continue
            read.close()
            read.call.fail_with(error)
        self._long_reads -= read.is_long
        if any(self._waiting):
            self._admission.wake()
        if self._held.pop(read, None) is not None and self._restarted:
            self._resume_restarted(next(iter(self._restarted)))
        return False

    def _waits_for_disk(self, read: _Read) -> bool:
        """Start loading the read's next records from disk if needed. Return whether it must
        wait."""
        if read.is_read_ahead or read.call.cancelled or not self.read_ahead.is_active:
            return False
        read.is_read_ahead = True
        return self.read_ahead.begin(read.cursor.upcoming(), partial(self._resume, read))

    def _advance(self, read: _Read) -> bool:
        """Execute one step of `read`. Return whether the read has ended."""
        read.is_read_ahead = False
        if read.call.cancelled:
            read.close()
        elif read.store_generation != self.store_generation:
            read.close()
            raise errors.Timeout if read.is_write else errors.LeaderChanged
        elif not read.cursor.step():
            return False
        elif (body := read.reply()) is not None:
            read.call.reply(body)
        return True
