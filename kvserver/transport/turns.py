"""Shares the event loop's time fairly among the connections of one server.

A client that sends without a pause must not delay other clients. So a connection processes at most
`SLICE_BYTES` of input at a time. If it has more, it stops reading its socket and waits in a queue
for its next *turn*.

Each loop iteration also has a *time budget*, for all connections together: about 2 ms for the
queued connections, and about 2 ms for newly arrived input."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvserver.platform.scheduler import STEP_SECONDS, Scheduler, WorkQueue, do_nothing

SLICE_BYTES: Final = 8 * 1024
"""How many bytes of input a connection may process before it must let other connections run."""
CLOCK_CHECK_BYTES: Final = 1024
"""After parsing this much input, a connection checks whether its time budget is used up."""
CLOCK_CHECK_REQUESTS: Final = 8
"""The time budget is checked once per this many requests."""
TASK_SECONDS: Final = 0.0002
"""The estimated time that a handler task takes. It is deducted from the time that connections may
use in one event loop iteration."""


class Turns(WorkQueue):
    """The queue of connections that wait to process input. Used only on the event loop."""

    def __init__(self, scheduler: Scheduler, before_turn: Callable[[], None] = do_nothing) -> None:
        super().__init__(scheduler, STEP_SECONDS, before_turn)
        self._unchecked_requests = 0

    def count(self) -> bool:
        """Count a processed request. Return whether connections have used up their time budget for
        this event loop iteration."""
        self._unchecked_requests += 1
        if self._unchecked_requests < CLOCK_CHECK_REQUESTS:
            return self.is_over
        self._unchecked_requests = 0
        return self.check_clock()

    def charge_task(self) -> None:
        """Deduct the estimated time of a handler task from this loop iteration's time budget."""
        self.charge(TASK_SECONDS)
