"""A share of the memory budget, and the queue of the work that waits for it.

Each connection has an `Account` in each `Share`. Its *room* is the share's free memory minus what
it holds itself. So one connection takes at most half of a share, and a slow client leaves room for
the others. While the room exceeds a quarter of the share, work of any size may start. The last
quarter is only for work that is much smaller than the room, so a get doesn't wait for lists.
Connections take turns, and the work of one connection starts in order.

Work must release what it holds in a share before it waits for that share. Then only running work
and unsent output hold memory, and waiting can't deadlock. Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from kvserver.platform.scheduler import WorkQueue, do_nothing

SMALL_BYTES: Final = 16 * 1024
"""Requests, responses and stream messages up to this size never wait for memory."""
UNLIMITED_BYTES: Final = 2**60
ROOM_FACTOR: Final = 16
"""In the last quarter of a share, work needs this many times its size as room."""
BATCHES_PER_SHARE: Final = 64
"""A stream's next batch of output may take one part in this many of the room."""


class Share:
    """The part of the memory budget for one kind of work."""

    def __init__(
        self,
        name: str = "",
        limit_bytes: int = UNLIMITED_BYTES,
        queue: WorkQueue | None = None,
        on_wait: Callable[[], None] = do_nothing,
    ) -> None:
        """Work that has waited starts in `queue`. `on_wait` is called when work begins to wait."""
        self.name = name
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self.anonymous_bytes = 0
        """The part of `used_bytes` that connections without credentials hold."""
        self.largest: Account | None = None
        """The account that held the most at the last measurement, if that was very much."""
        self.waiting: OrderedDict[Account, None] = OrderedDict()
        """The accounts with waiting work, in the order of their turns."""
        self.waits_total = 0
        self.is_admitting = False
        """Whether memory was freed that waiting work may use. New work must not take it first."""
        self.on_wait = on_wait
        self._queue = queue

    @property
    def waiting_count(self) -> int:
        return sum([len(account.waiting) for account in self.waiting])

    def recount(self, accounts: list[Account]) -> None:
        """Add up the accounts of all open connections, after they have been measured."""
        self.used_bytes = 0
        self.anonymous_bytes = 0
        self.largest = None
        largest_bytes = self.limit_bytes // 2
        for account in accounts:
            size = account.used_bytes
            self.used_bytes += size
            if account.is_anonymous:
                self.anonymous_bytes += size
            if size > largest_bytes:
                self.largest = account
                largest_bytes = size
        self.admit_waiting()

    def admit_waiting(self) -> None:
        """Schedule the start of the waiting work for which there is room."""
        if self.waiting and not self.is_admitting and self._queue is not None:
            self.is_admitting = True
            self._queue.add(self._admit_next)

    def _admit_next(self) -> None:
        self.is_admitting = False
        for account in self.waiting:
            owner, (size, start) = next(iter(account.waiting.items()))
            if account.fits(size):
                self.waiting.move_to_end(account)
                account.stop_waiting(owner)
                account.hold(owner, size)
                self.admit_waiting()
                start()
                return


class Account:
    """The memory that one connection uses in a share. All sizes are in bytes.

    An *owner* is any object that identifies a piece of work, such as its call. Every owner that
    was passed to a method must be passed to `release` in the end."""

    def __init__(self, share: Share | None = None) -> None:
        """Without a `share`, nothing ever waits."""
        self.share = share or Share()
        self.is_anonymous = True
        self.unsent_bytes = 0
        """The output at the last measurement, and what has been queued since."""
        self.held_bytes = 0
        self.holds: dict[object, int] = {}
        self.waiting: OrderedDict[object, tuple[int, Callable[[], None]]] = OrderedDict()

    @property
    def used_bytes(self) -> int:
        return self.held_bytes + self.unsent_bytes

    @property
    def batch_bytes_max(self) -> int:
        """How much output a stream should produce at a time. It shrinks as the share fills, so that
        even thousands of lagging streams leave room. Streams share batches of equal size, so it is
        rounded to a power of two."""
        size = max(self._room_bytes(0) // BATCHES_PER_SHARE, SMALL_BYTES)
        return 1 << (size.bit_length() - 1)

    def fits(self, size: int, released_bytes: int = 0) -> bool:
        """Whether there is room for `size`, if this account releases `released_bytes` first."""
        room_bytes = self._room_bytes(released_bytes)
        if room_bytes > min(ROOM_FACTOR * size, self.share.limit_bytes // 4):
            return True
        # One huge response can fill the share for long. Other connections keep half of it.
        largest = self.share.largest
        if largest is None or largest is self or largest.is_anonymous != self.is_anonymous:
            return False
        return room_bytes + largest.used_bytes - size > self.share.limit_bytes // 2

    def has_room(self, size: int) -> bool:
        """Whether new work of this size may start now, without overtaking work that waits."""
        if size <= SMALL_BYTES:
            return True
        return not self.waiting and not self.share.is_admitting and self.fits(size)

    def hold(self, owner: object, size: int) -> None:
        """Count `size` for `owner` instead of its previous size, whether or not there is room."""
        growth = size - self.holds.pop(owner, 0)
        if size:
            self.holds[owner] = size
        self.held_bytes += growth
        self._count(growth)
        if growth < 0:
            self.share.admit_waiting()

    def add_unsent(self, size: int) -> None:
        """Count queued output until the next measurement."""
        self.unsent_bytes += size
        self._count(size)

    def wait(
        self, owner: object, size: int, start: Callable[[], None], *, is_first: bool = False
    ) -> None:
        """When there is room, hold `size` for `owner` and call `start`. With `is_first`, the work
        goes to the front of the queue."""
        if owner in self.waiting:
            return
        share = self.share
        self.waiting[owner] = size, start
        share.waiting[self] = None
        if is_first:
            self.waiting.move_to_end(owner, last=False)
            share.waiting.move_to_end(self, last=False)
        share.waits_total += 1
        share.on_wait()

    def notify_room(self, owner: object, size: int, notify: Callable[[], None]) -> None:
        """Call `notify` when there is room for `size`, without keeping it for `owner`."""

        def start() -> None:
            self.release(owner)
            notify()

        self.wait(owner, size, start)

    async def reserve(self, owner: object, size: int) -> None:
        """Wait until there is room, and hold `size` for `owner`."""
        if self.has_room(size):
            self.hold(owner, size)
            return
        admitted = asyncio.Event()
        self.wait(owner, size, admitted.set)
        await admitted.wait()

    async def wait_for_room(self, size: int) -> None:
        """Wait until there is room for `size`. The caller must use it before it awaits again."""
        owner = object()
        try:
            await self.reserve(owner, size)
        finally:
            self.release(owner)

    def release(self, owner: object) -> None:
        """Free the memory that `owner` holds, and its place in the queue."""
        self.stop_waiting(owner)
        self.hold(owner, 0)

    def stop_waiting(self, owner: object) -> None:
        if self.waiting and self.waiting.pop(owner, None) is not None and not self.waiting:
            del self.share.waiting[self]

    def _room_bytes(self, released_bytes: int) -> int:
        """Return by how much the share's free memory exceeds what this account uses."""
        share = self.share
        used_bytes = share.used_bytes - released_bytes
        if not self.is_anonymous:  # clients without credentials must not make users wait
            used_bytes -= share.anonymous_bytes
        return share.limit_bytes - used_bytes - (self.used_bytes - released_bytes)

    def _count(self, growth: int) -> None:
        self.share.used_bytes += growth
        if self.is_anonymous:
            self.share.anonymous_bytes += growth
