"""Decides whether a request, response or stream message gets memory now or has to wait.

Terms:

- *Work* is a request, a response or a stream's message. It reserves memory before it starts.
- A *share* is the part of the server's memory budget for one kind of work (memory_budget.py).
- An *account* records how much one connection has reserved in one share.
- An account's *room* is the share's free memory minus the memory that the account already holds.
  For example, the only user of a 100 MB share has no room left when it holds 50 MB.

The largest reservation doesn't count as used memory, because a response of any size must be served.

A small get must never wait for large lists. So work starts only if enough room remains afterwards:

- Work up to `ORDINARY_BYTES` must leave room for twice its own size.
- Larger work must leave room for half of the share.

Otherwise, the work waits in a queue. Each account has separate queues for different sizes, and all
queues of a share are served in rotation.

To avoid a deadlock, work must release its memory in a share before it waits for that share. Used
only on the event loop."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

from kvserver.platform.scheduler import WorkQueue, do_nothing

SMALL_BYTES: Final = 16 * 1024
"""Requests, responses and stream messages up to this size never wait for memory."""
ORDINARY_BYTES: Final = 3 * 1024 * 1024
"""A reservation up to this size never waits behind larger reservations. With the default limits,
this size is enough for a watch event with the largest value and its previous value."""
UNLIMITED_BYTES: Final = 2**60
BATCHES_PER_SHARE: Final = 32
"""One batch of a stream's output may take 1/N of the memory that is available for large
reservations. This is N."""


class Waiter(NamedTuple):
    """A request, response or stream message that waits for `size * copies` bytes of memory. `start`
    is called once the memory is reserved."""

    size: int
    copies: int
    start: Callable[[], None]


class ReservationTally:
    """Tracks the total size of a set of memory reservations, and the size of the largest
    reservation."""

    def __init__(self) -> None:
        self.total_bytes = 0
        self.largest_bytes = 0
        self._counts: dict[int, int] = {}
        """The number of reservations of each size."""

    @property
    def counted_bytes(self) -> int:
        """The bytes that count against the limit. The largest reservation is exempt."""
        return self.total_bytes - self.largest_bytes

    def resize(self, before: int, after: int) -> None:
        """Change one reservation from `before` to `after` bytes. Pass 0 as `before` to add a
        reservation, or as `after` to remove it."""
        counts = self._counts
        if after:
            counts[after] = counts.get(after, 0) + 1
            self.total_bytes += after
            self.largest_bytes = max(self.largest_bytes, after)
        if before in counts:  # `Share.recount` drops the reservations of closed connections
            self.total_bytes -= before
            counts[before] -= 1
            if not counts[before]:
                del counts[before]
                if before == self.largest_bytes:
                    self.largest_bytes = max(counts) if counts else 0

    def add(self, other: ReservationTally) -> None:
        self.total_bytes += other.total_bytes
        self.largest_bytes = max(self.largest_bytes, other.largest_bytes)
        for size, count in other._counts.items():
            self._counts[size] = self._counts.get(size, 0) + count


class Share:
    """The part of the memory budget that is set aside for one purpose, such as unary responses."""

    def __init__(
        self,
        name: str = "",
        limit_bytes: int = UNLIMITED_BYTES,
        queue: WorkQueue | None = None,
        on_wait: Callable[[], None] = do_nothing,
    ) -> None:
        """`on_wait` is called whenever a reservation has to wait for memory. When memory becomes
        free, `queue` runs the callbacks of the waiting reservations."""
        self.name = name
        self.limit_bytes = limit_bytes
        self.all_clients = ReservationTally()
        self.users = ReservationTally()
        """The reservations of authenticated clients. They are also counted separately, so that
        anonymous clients can't make authenticated clients wait."""
        self.waiting: OrderedDict[tuple[MemoryAccount, int], OrderedDict[object, Waiter]] = (
            OrderedDict()
        )
        """The waiting reservations, in one queue for each (account, size class). The first queue is
        served first."""
        self.waits_total = 0
        self.is_admitting = False
        """Whether `_admit_next` is scheduled. Until it has run, new reservations must not take the
        free memory, because waiting reservations come first."""
        self.on_wait = on_wait
        self._queue = queue

    @property
    def used_bytes(self) -> int:
        return self.all_clients.total_bytes

    @property
    def waiting_count(self) -> int:
        return sum([len(queue) for queue in self.waiting.values()])

    def recount(self, accounts: list[MemoryAccount]) -> None:
        """Add up the accounts of all open connections, after they have been measured."""
        self.all_clients = ReservationTally()
        self.users = ReservationTally()
        for account in accounts:
            if account.used_bytes:
                self.all_clients.add(account.tally)
                if not account.is_anonymous:
                    self.users.add(account.tally)
        self.admit_waiting()

    def admit_waiting(self) -> None:
        """Schedule a check that grants the waiting reservations for which enough memory is free."""
        if self.waiting and not self.is_admitting and self._queue is not None:
            self.is_admitting = True
            self._queue.add(self._admit_next)

    def _admit_next(self) -> None:
        self.is_admitting = False
        for key, queue in self.waiting.items():
            account, _ = key
            owner, waiter = next(iter(queue.items()))
            if account.fits(waiter.size, waiter.copies):
                self.waiting.move_to_end(key)
                account.stop_waiting(owner)
                account.hold(owner, waiter.size * waiter.copies)
                self.admit_waiting()
                waiter.start()
                return


class MemoryAccount:
    """The memory that one connection uses in a share. All sizes are in bytes. A piece of work needs
    `size * copies` bytes; for example, converting a response to JSON makes several copies.

    An *owner* is any object that identifies a piece of work, such as its call. Every owner that
    was passed to a method must be passed to `release` in the end."""

    def __init__(self, share: Share | None = None) -> None:
        """Create an account in `share`. If `share` is None, the account's memory is unlimited."""
        self.share = share or Share()
        self.is_anonymous = True
        self.tally = ReservationTally()
        self.holds: dict[object, int] = {}
        """The number of bytes that are reserved for each owner."""
        self.waiting: dict[object, int] = {}
        """The size that each owner waits for."""
        self._unsent_bytes = 0
        self._largest_unsent_bytes = 0

    @property
    def used_bytes(self) -> int:
        return self.tally.total_bytes

    @property
    def batch_bytes_max(self) -> int:
        """The maximum number of bytes that a stream should produce in one batch.

        The limit shrinks as the share fills, so that lagging streams leave memory for other
        streams. It is rounded down to a power of two, because streams with the same limit can reuse
        each other's batches."""
        room_bytes = self._room_bytes() - self.share.limit_bytes // 2
        size = max(room_bytes // BATCHES_PER_SHARE, SMALL_BYTES)
        return 1 << (size.bit_length() - 1)

    def fits(self, size: int, copies: int = 1) -> bool:
        """Whether reserving `size * copies` bytes would leave enough memory for smaller
        reservations."""
        # The largest reservation doesn't count against the limit. If the new reservation becomes
        # the largest, the previous largest counts instead. So the cost is the smaller of the two
        # sizes. It is subtracted twice, as in `_room_bytes`: for the share and for this account.
        largest_bytes = self._competing_work().largest_bytes
        room_bytes = self._room_bytes()
        room_bytes -= min(size * copies, largest_bytes)
        room_bytes -= min(size * copies, self.tally.largest_bytes)
        counted_bytes = min(size, largest_bytes)
        if counted_bytes > ORDINARY_BYTES:
            return room_bytes > self.share.limit_bytes // 2
        return room_bytes > 2 * counted_bytes

    def has_room(self, size: int, copies: int = 1) -> bool:
        """Whether `size * copies` bytes may be reserved now, without waiting."""
        return size <= SMALL_BYTES or (self.has_turn(size) and self.fits(size, copies))

    def has_turn(self, size: int) -> bool:
        """Whether `size` bytes can be reserved without overtaking a reservation that is waiting."""
        if self.waiting and (self, _size_class(size)) in self.share.waiting:
            return False
        return not self.share.is_admitting

    def hold(self, owner: object, size: int) -> None:
        """Set the memory that is reserved for `owner` to `size` bytes, even if that exceeds the
        limit."""
        before = self.holds.pop(owner, 0)
        if size:
            self.holds[owner] = size
        self._resize(before, size)
        if size < before:
            self.share.admit_waiting()

    def add_unsent(self, size: int) -> None:
        """Add `size` bytes of queued output to this account. The next measurement of the connection
        replaces this estimate."""
        self.set_unsent(self._unsent_bytes + size, max(self._largest_unsent_bytes, size))

    def set_unsent(self, total_bytes: int, largest_bytes: int) -> None:
        """Set the size of all queued output, and that of its largest piece."""
        # Only the largest piece is tracked separately. The rest is just added to the totals.
        rest_before = self._unsent_bytes - self._largest_unsent_bytes
        rest_after = total_bytes - largest_bytes
        growth = rest_after - rest_before
        self.tally.total_bytes += growth
        self.share.all_clients.total_bytes += growth
        if not self.is_anonymous:
            self.share.users.total_bytes += growth
        self._resize(self._largest_unsent_bytes, largest_bytes)
        self._unsent_bytes = total_bytes
        self._largest_unsent_bytes = largest_bytes

    def wait(self, owner: object, size: int, start: Callable[[], None], copies: int = 1) -> None:
        """Queue a reservation of `size * copies` bytes for `owner`, and call `start` once the
        memory is reserved.

        If `owner` is already waiting, only the smaller reservation is kept. That happens on a
        stream with several watches."""
        if owner in self.waiting and self.waiting[owner] <= size:
            return
        self.stop_waiting(owner)
        self.waiting[owner] = size
        share = self.share
        queue = share.waiting.setdefault((self, _size_class(size)), OrderedDict())
        queue[owner] = Waiter(size, copies, start)
        share.waits_total += 1
        share.on_wait()

    def notify_room(
        self, owner: object, size: int, notify: Callable[[], None], copies: int = 1
    ) -> None:
        """Call `notify` once `size * copies` bytes are available. Unlike `wait`, this doesn't keep
        the memory reserved."""

        def start() -> None:
            self.release(owner)
            notify()

        self.wait(owner, size, start, copies)

    async def reserve(self, owner: object, size: int, copies: int = 1) -> None:
        """Wait until `size * copies` bytes are available, and reserve them for `owner`."""
        if self.has_room(size, copies):
            self.hold(owner, size * copies)
            return
        admitted = asyncio.Event()
        self.wait(owner, size, admitted.set, copies)
        await admitted.wait()

    async def wait_for_room(self, size: int, copies: int = 1) -> None:
        """Wait until `size * copies` bytes are available. They don't stay reserved, so the caller
        must use the memory before its next `await`."""
        owner = object()
        try:
            await self.reserve(owner, size, copies)
        finally:
            self.release(owner)

    def release(self, owner: object) -> None:
        """Free the memory that `owner` holds, and its place in the queue."""
        self.stop_waiting(owner)
        self.hold(owner, 0)

    def stop_waiting(self, owner: object) -> None:
        if owner in self.waiting:
            key = (self, _size_class(self.waiting.pop(owner)))
            queue = self.share.waiting[key]
            del queue[owner]
            if not queue:
                del self.share.waiting[key]

    def _competing_work(self) -> ReservationTally:
        """Return the reservations that count against this connection's limit. For an authenticated
        client, the reservations of anonymous clients don't count."""
        return self.share.all_clients if self.is_anonymous else self.share.users

    def _room_bytes(self) -> int:
        free_bytes = self.share.limit_bytes - self._competing_work().counted_bytes
        return free_bytes - self.tally.counted_bytes

    def _resize(self, before: int, after: int) -> None:
        if before != after:
            self.tally.resize(before, after)
            self.share.all_clients.resize(before, after)
            if not self.is_anonymous:
                self.share.users.resize(before, after)


def _size_class(size: int) -> int:
    """Return the number of the queue for work of this size. All work above `ORDINARY_BYTES` is in
    class 0. Class 1 goes down to half of that size, class 2 to a quarter, and so on."""
    return (ORDINARY_BYTES // size).bit_length()
