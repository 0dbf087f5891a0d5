"""Threads that write large responses to sockets, so that the event loop doesn't have to.

Copying a megabyte into a socket takes the kernel about 0.4 ms, which would block the event loop. A
thread never waits for a slow client: if the socket is full, the thread returns the unsent data to
the event loop."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import Final

Part = bytes | memoryview
Done = Callable[[list[Part]], None]

PARTS_MAX: Final = os.sysconf("SC_IOV_MAX")
QUEUED_MAX: Final = 16
"""The maximum number of socket writes that may wait for a thread. Each uses a file descriptor."""


class SendingThreads:
    """A pool of threads that write large responses to sockets. Used only on the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, threads_max: int) -> None:
        self._loop = loop
        self._threads_max = threads_max
        self._threads = 0
        self._queue: SimpleQueue[tuple[int, list[Part], Done] | None] = SimpleQueue()

    def send(self, transport: asyncio.Transport, parts: list[Part], done: Done) -> bool:
        """Write `parts` (at most PARTS_MAX) to a socket in a thread, then call `done` with the data
        that the socket didn't accept. The caller must not write to the socket until then.

        Returns False and sends nothing if no thread or file descriptor is available."""
        if self._queue.qsize() >= QUEUED_MAX:
            return False
        try:
            if self._threads < self._threads_max:
                threading.Thread(target=self._work, name="send", daemon=True).start()
                self._threads += 1
            # Duplicate the descriptor, because the transport may close the original at any time,
            # and a new connection could then get the same number.
            descriptor = os.dup(transport.get_extra_info("socket").fileno())
        except (OSError, RuntimeError):
            return False
        self._queue.put((descriptor, parts, done))
        return True

    def close(self) -> None:
        """Stop the threads after their queued work."""
        for _ in range(self._threads):
            self._queue.put(None)
        self._threads = 0

    def _work(self) -> None:
        while work := self._queue.get():
            descriptor, parts, done = work
            try:
                sent = os.writev(descriptor, parts)
            except OSError:  # the socket is full or closed; the event loop retries the write
                sent = 0
            finally:
                os.close(descriptor)
            with suppress(RuntimeError):  # the loop is closed: the server has ended
                self._loop.call_soon_threadsafe(done, rest_of(parts, sent))
            del work, parts  # free the response while the thread waits


def rest_of(parts: list[Part], sent: int) -> list[Part]:
    """Return `parts` without the first `sent` bytes."""
    for index, part in enumerate(parts):
        if sent < len(part):
            return [memoryview(part)[sent:], *parts[index + 1 :]]
        sent -= len(part)
    return []
