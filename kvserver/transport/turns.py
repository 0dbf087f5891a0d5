"""The scheduler's queue for the connections of one server.

A connection processes `SLICE_BYTES` of input at a time. The rest waits in the queue, and the socket
isn't read meanwhile. In each iteration of the loop, all connections together get half a slice for
the input that waits, and half a slice for new input. So a connection that sends without a pause
doesn't delay others.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvserver.platform.scheduler import STEP_SECONDS, Scheduler, WorkQueue, do_nothing

SLICE_BYTES: Final = 8 * 1024
"""Input that a connection handles before others have their turn: about a hundred small requests."""
CLOCK_CHECK_BYTES: Final = 1024
"""Bytes of input between clock checks, because small requests may be expensive."""
CLOCK_CHECK_REQUESTS: Final = 8
TASK_SECONDS: Final = 0.0002
"""The assumed time of a request whose handler runs later, as a task."""


class Turns(WorkQueue):
    """The queue of connections that wait to process input. Owner: the event loop."""

    def __init__(self, scheduler: Scheduler, before_turn: Callable[[], None] = do_nothing) -> None:
        super().__init__(scheduler, STEP_SECONDS, before_turn)
        self._unchecked_requests = 0

    def count(self) -> bool:
        """Count about one request. Return whether the budget is used up."""
        self._unchecked_requests += 1
        if self._unchecked_requests < CLOCK_CHECK_REQUESTS:
            return self.is_over
        self._unchecked_requests = 0
        return self.check_clock()

    def charge_task(self) -> None:
        """Count a request whose handler runs later, as a task."""
        self.charge(TASK_SECONDS)
