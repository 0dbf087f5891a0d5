"""Keeps page faults from blocking the event loop when the database is larger than memory.

The event loop reads the database through LMDB's memory map. If a page isn't in memory (a major page
fault), the loop waits for the disk, and so do all clients.

A few such faults turn on read-ahead: threads load the records that a range, hash or compaction will
read next, while the loop serves other requests. Read-ahead turns off after ten seconds without page
faults."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from kvserver.storage.backend.api import Backend, ReadAheadJob, RecordRange, UpcomingRecords
from kvserver.storage.backend.read_ahead import major_faults

FAULT_CHECK_SECONDS: Final = 0.2
ACTIVE_SECONDS: Final = 10.0
FAULTS_MIN: Final = 4
"""Records are preloaded by threads once this many major page faults occur between two periodic
checks. Fewer faults are ignored, because preloading quadruples the CPU time of a read."""
THREADS: Final = 16
"""Number of read-ahead threads. Disks can serve many reads at once."""
KEYS_PER_JOB: Final = 16
JOBS_MAX: Final = 4
"""The maximum number of threads that preload records for a single read request at once."""


class ReadAhead:
    """Loads records into memory in threads before the event loop reads them. Used only on the event
    loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, backend: Backend) -> None:
        self.is_active = False
        self._loop = loop
        self._backend = backend
        self._threads: ThreadPoolExecutor | None = None
        self._active_until = 0.0
        self._faults = 0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start to monitor page faults."""
        self._faults = major_faults()
        self._timer = self._loop.call_later(FAULT_CHECK_SECONDS, self._check_faults)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._threads is not None:
            self._threads.shutdown()

    def _check_faults(self) -> None:
        self._timer = self._loop.call_later(FAULT_CHECK_SECONDS, self._check_faults)
        faults = major_faults()
        new_faults = faults - self._faults
        self._faults = faults
        if new_faults >= FAULTS_MIN:
            self._set_active(True)
            self._active_until = self._loop.time() + ACTIVE_SECONDS
        elif self.is_active and self._loop.time() > self._active_until:
            self._set_active(False)

    def _set_active(self, is_active: bool) -> None:
        self.is_active = is_active
        self._backend.set_reads_ahead(is_active)

    async def wait(self, upcoming: UpcomingRecords) -> None:
        """Wait until the `upcoming` records have been loaded."""
        future: asyncio.Future[None] = self._loop.create_future()

        def loaded() -> None:
            if not future.done():
                future.set_result(None)

        if self.begin(upcoming, loaded):
            await future

    def begin(self, upcoming: UpcomingRecords | None, then: Callable[[], None]) -> bool:
        """Start loading the `upcoming` records from disk in threads, and call `then` when they are
        loaded. If they are already in memory, return False and don't call `then`."""
        if upcoming is None:
            return False
        pieces: list[UpcomingRecords] = [upcoming]
        if not isinstance(upcoming, RecordRange):
            size = max(KEYS_PER_JOB, math.ceil(len(upcoming) / JOBS_MAX))
            pieces = [upcoming[at : at + size] for at in range(0, len(upcoming), size)]
        jobs = [job for job in map(self._backend.begin_read_ahead, pieces) if job is not None]
        jobs_left = len(jobs)

        def finished(job: ReadAheadJob, future: asyncio.Future[None]) -> None:
            nonlocal jobs_left
            self._backend.finish_read_ahead(job)
            # Discard any error, because the reader gets the same error when it reads the records.
            future.exception()
            if job.page_faults:
                self._active_until = self._loop.time() + ACTIVE_SECONDS
            jobs_left -= 1
            if not jobs_left:
                then()

        if jobs and self._threads is None:
            self._threads = ThreadPoolExecutor(THREADS, "read-ahead")
        for job in jobs:
            future = self._loop.run_in_executor(self._threads, job.run)
            future.add_done_callback(partial(finished, job))
        return bool(jobs)
