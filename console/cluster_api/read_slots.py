"""Limits how many Django views have large values in memory at the same time.

One page can need over 100 MiB, and the size of a response is known only after it has arrived. So
before a view reads several values, it takes one of SLOTS slots, as with a semaphore. If the values
are large, the view keeps the slot until it returns. Jobs and exports need no slots, because the
number of their threads is limited.

A view that computes for seconds, such as the comparison of two large values, would keep other views
waiting. So it exchanges its slot for the one slot for long work."""

from __future__ import annotations

import gc
import queue
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from console.cluster_api.errors import Busy

SLOTS = 3
WAIT_SECONDS = 20.0
SMALL_BYTES = 256 * 1024
"""The largest response that a view may keep without a slot."""

GARBAGE_BYTES_MAX = 2 * 2**20
"""If a view has read more bytes than this, garbage is collected before its slot is released."""

_taken: queue.Queue[None] = queue.Queue(SLOTS)
_taken_for_long_work: queue.Queue[None] = queue.Queue(1)


class _ReadSlot(threading.local):
    """The slot of the view that runs in the current thread."""

    _is_in_view = False
    _held: queue.Queue[None] | None = None
    _read_bytes = 0

    @contextmanager
    def view_scope(self) -> Iterator[None]:
        """Mark the block as a view, and release its slot at the end. Outside of such a block,
        `take` does nothing."""
        was_in_view = self._is_in_view
        self._is_in_view = True
        try:
            yield
        finally:
            self._is_in_view = was_in_view
            self.release()

    @property
    def is_missing(self) -> bool:
        """Whether this thread runs a view that has no slot yet."""
        return self._is_in_view and self._held is None

    @property
    def is_contended(self) -> bool:
        """Whether this view has no slot yet, and another view has a slot."""
        return self.is_missing and not _taken.empty()

    def take(self) -> None:
        """Wait for a free slot and take it, unless the view already has one. Raises `Busy` after
        WAIT_SECONDS."""
        if self.is_missing:
            self._wait_for(_taken)

    def exchange_for_long_work(self) -> None:
        """Release the view's slot, and wait for the slot for long work. Raises `Busy` after
        WAIT_SECONDS. Call this while the view has only a few values in memory."""
        if self._is_in_view and self._held is not _taken_for_long_work:
            self.release()
            self._wait_for(_taken_for_long_work)

    def _wait_for(self, slots: queue.Queue[None]) -> None:
        try:
            slots.put(None, timeout=WAIT_SECONDS)
        except queue.Full:
            raise Busy("RESOURCE_EXHAUSTED", "too many large reads are in progress", "") from None
        self._held = slots

    def count(self, size_bytes: int) -> None:
        """Note that values have been read."""
        self._read_bytes += size_bytes

    def release(self) -> None:
        read_bytes = self._read_bytes
        self._read_bytes = 0
        if (slots := self._held) is not None:
            if read_bytes > GARBAGE_BYTES_MAX:
                gc.collect()  # Django keeps a rendered template's context in a reference cycle
            self._held = None
            slots.get_nowait()


read_slot = _ReadSlot()
