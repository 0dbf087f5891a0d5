"""Divides the event loop's time among connections.

A connection processes its input in slices of `SLICE_BYTES`. The rest waits here, and the socket
isn't read meanwhile. In each iteration of the loop, all connections of a server together get
`TURN_SECONDS` twice: for what waits here, round robin, and for new input. So a connection that
sends without a pause doesn't delay others, and timers, disks and other members are served in every
iteration.

Invariants: while anything waits, `_run` is scheduled; a period (`_end`) is over when the next
iteration runs `_run`. Owner: the event loop.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

SLICE_BYTES: Final = 8 * 1024
"""Input that a connection handles before others have their turn: about a hundred small requests."""
LOOK_BYTES: Final = 1024
"""Input after which the clock is looked at: requests may be small and expensive."""
TURN_SECONDS: Final = 0.002
TASK_SECONDS: Final = 0.0002
"""The assumed time of a request whose handler runs later, as a task."""
ARRIVALS_PER_LOOK: Final = 8


class Turns:
    __slots__ = (
        "_before",
        "_end",
        "_is_scheduled",
        "_loop",
        "_waiting",
        "arrivals",
        "clock",
        "is_over",
    )

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Callable[[], float],
        before: Callable[[], None] = lambda: None,
    ) -> None:
        """`before` is called first in each iteration, for work that clients must not delay."""
        self.is_over = False
        """Whether clients have used up their time in this iteration of the loop."""
        self.arrivals = 0
        """Since the clock was looked at; their number is what most of them cost."""
        self._loop = loop
        self.clock = clock
        self._before = before
        self._end: float | None = None
        self._is_scheduled = False
        self._waiting: deque[Callable[[], None]] = deque()

    def separate(self) -> Turns:
        """Turns with the same clock, for work that these connections should not queue behind."""
        return Turns(self._loop, self.clock)

    def count(self) -> bool:
        """Counts about one request. Returns whether it is time for others."""
        self.arrivals += 1
        return self.look() if self.arrivals >= ARRIVALS_PER_LOOK else self.is_over

    def look(self) -> bool:
        """Checks the clock. Returns whether it is time for others."""
        self.arrivals = 0
        now = self.clock()
        if self._end is None:
            self._end = now + TURN_SECONDS
            self._schedule()
        elif now >= self._end:
            self.is_over = True
        return self.is_over

    def add(self, run: Callable[[], None]) -> None:
        """Calls `run` when it is its turn; it does a slice and may add itself again."""
        self._waiting.append(run)
        self._schedule()

    def charge_task(self) -> None:
        """Counts work that begins now and is done by a task."""
        if self._end is None:
            self.look()
        if self._end is not None:
            self._end -= TASK_SECONDS

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._run)

    def _run(self) -> None:
        self._is_scheduled = False
        self.is_over = False
        waiting = self._waiting
        if waiting:
            self._before()
            self._end = self.clock() + TURN_SECONDS
            while waiting and not self.is_over:
                waiting.popleft()()
                self.look()
            if waiting:
                self._schedule()
        self.is_over = False
        self._end = None  # what arrives from now on has a period of its own
