"""Reads the whole database regularly, to find damage in data that no client reads.

One pass over all rows, which verifies their checksums, is called a "scrub"."""

from __future__ import annotations

from typing import Final

from kvserver.member.disk.storage import MemberStorage
from kvserver.platform.scheduler import Job, Scheduler

PAUSE_SECONDS: Final = 0.05
"""The pause after a step of up to 500 rows or 1 MB, which takes about a millisecond."""


class Scrubber:
    """Verifies the database in short steps, with pauses between them. A step that finds damage
    raises `DamagedDatabase`, which stops the member. Used only on the event loop."""

    def __init__(
        self, scheduler: Scheduler, storage: MemberStorage, interval_seconds: float
    ) -> None:
        """`interval_seconds` is the time before each pass; 0 disables the scrub."""
        self._steps = Job(scheduler.maintenance, self._step)
        self._storage = storage
        self._interval_seconds = interval_seconds
        self._is_next_step_loaded = False

    def start(self) -> None:
        if self._interval_seconds > 0:
            self._steps.wake(self._interval_seconds)

    def _step(self) -> bool:
        """Verify the next rows, and schedule the next step. Always return False, because True would
        make `Job` continue without a pause."""
        storage = self._storage
        # Reading from disk would block the event loop. If the rows aren't in memory, threads load
        # them first, and then this step runs again.
        if storage.read_ahead.is_active and not self._is_next_step_loaded:
            self._is_next_step_loaded = True
            if storage.read_ahead.begin(storage.backend.scrub_upcoming(), self._steps.wake):
                return False
        self._is_next_step_loaded = False
        rows, is_complete = storage.backend.scrub()
        storage.stats.scrubbed_rows += rows
        if is_complete:
            storage.stats.scrubs += 1
            self._steps.wake(self._interval_seconds)
        else:
            self._steps.wake(PAUSE_SECONDS if rows else 0.0)
        return False
