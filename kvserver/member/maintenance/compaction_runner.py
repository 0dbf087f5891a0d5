"""Removes compacted records in steps, paced by the compaction flags and the disk (spec/kv.md
§9)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from kvserver import errors
from kvserver.limits import COMPACTION_FLUSH_BYTES
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.proposals import Waiter
from kvserver.member.runtime import Runtime
from kvserver.observability.histogram import Histogram, exponential
from kvserver.platform.scheduler import Job
from kvserver.storage.mvcc.compaction import CompactionJob

DIRTY_BYTES_PER_WRITTEN = 4
"""Lets compaction keep up with writes: for each byte that clients write, a compaction can modify
this many more bytes of LMDB pages before it waits for a flush."""


class CompactionStats:
    """Durations of compactions, for the metrics."""

    def __init__(self) -> None:
        self.pause_ms = Histogram(exponential(1, 2, 13))
        self.index_pause_ms = Histogram(exponential(0.5, 2, 14))
        """The values for etcd's metric of index compaction pauses. Keydeck reports the same values
        as for database compaction pauses (`pause_ms`)."""
        self.total_ms = Histogram(exponential(100, 2, 14))
        self.last_seconds = 0.0
        """When the last compaction was finished, in Unix time."""


class CompactionRunner:
    """Runs one compaction after the other. Used only on the event loop."""

    def __init__(self, runtime: Runtime, storage: MemberStorage) -> None:
        self.stats = CompactionStats()
        self._steps = Job(runtime.scheduler.maintenance, self._step)
        self._clock = runtime.clock
        self._log = runtime.log
        self._storage = storage
        self._read_ahead = storage.read_ahead
        self._pause_seconds = runtime.config.compaction_sleep_interval
        self._jobs: deque[CompactionJob] = deque()
        self._waiters: list[Callable[[], None]] = []
        self._started = 0.0
        self._dirty_bytes = 0
        """The estimated size of the LMDB pages that the compaction has modified since it last
        waited for a flush."""
        self._flushed_bytes = 0
        """`MemberStorage.flushed_bytes` at the time when compaction last waited for a flush."""
        self._is_read_ahead = False
        """Whether the records for the next compaction step have been loaded into memory."""

    def add(self, job: CompactionJob) -> None:
        self._jobs.append(job)
        if len(self._jobs) == 1:
            self._started = self._clock.monotonic()
            self._flushed_bytes = self._storage.flushed_bytes
            self._steps.wake()

    def when_finished(self, callback: Callable[[], None]) -> None:
        """Call back when all current compactions are finished and durable (spec/kv.md Z4)."""
        if self._jobs:
            self._waiters.append(callback)
        else:
            self._storage.when_durable(callback)

    def drop(self) -> None:
        """Abandon all compactions, because a snapshot has replaced the store."""
        self._jobs.clear()
        self._call_waiters()

    def _step(self) -> bool:
        if not self._jobs:
            return False
        job = self._jobs[0]
        if self._read_ahead.is_active and not self._is_read_ahead:
            self._is_read_ahead = True
            if self._read_ahead.begin(job.upcoming(), self._steps.wake):
                return False
        self._is_read_ahead = False
        began = self._clock.monotonic()
        is_finished = job.step()
        now = self._clock.monotonic()
        self.stats.pause_ms.observe(1000 * (now - began))
        self.stats.index_pause_ms.observe(1000 * (now - began))
        self._storage.flush_soon()
        if is_finished:
            self._finish(now)
            return bool(self._jobs)
        # Batches begin at regular intervals. Other work always gets half of the time.
        took = now - began
        interval = self._pause_seconds * job.last_step.batches
        next_at = now + max(interval - took, interval / 2, took)
        self._dirty_bytes += job.last_step.dirty_bytes
        # Heavy writes make flushes large anyway, and the compaction has to outpace them.
        written = self._storage.flushed_bytes - self._flushed_bytes
        if self._dirty_bytes < COMPACTION_FLUSH_BYTES + DIRTY_BYTES_PER_WRITTEN * written:
            self._steps.wake(next_at - now)
        else:
            # Wait for a flush. One large commit at the end would delay the WAL's syncs.
            self._dirty_bytes = 0
            self._flushed_bytes = self._storage.flushed_bytes
            self._storage.when_durable(lambda: self._steps.wake(next_at - self._clock.monotonic()))
        return False

    def _finish(self, now: float) -> None:
        job = self._jobs.popleft()
        took_seconds = now - self._started
        self.stats.total_ms.observe(1000 * took_seconds)
        self.stats.last_seconds = self._clock.wall()
        self._log.info(
            "finished scheduled compaction", compact_revision=job.revision, took=took_seconds
        )
        self._started = now
        if not self._jobs:
            self._call_waiters()

    def _call_waiters(self) -> None:
        waiters = self._waiters
        self._waiters = []
        for waiter in waiters:
            self._storage.when_durable(waiter)


class PhysicalWaiter:
    """Delays the response to a Compact request with `physical=true` until the compacted records are
    removed from the database (spec/kv.md Z4)."""

    __slots__ = ("_compactions", "_waiter")

    def __init__(self, compactions: CompactionRunner, waiter: Waiter) -> None:
        self._compactions = compactions
        self._waiter = waiter

    def reply(self, body: bytes) -> None:
        waiter = self._waiter
        self._compactions.when_finished(lambda: waiter.reply(body))

    def fail(self, code: int, message: str) -> None:
        waiter = self._waiter
        if message != errors.Compacted.message:
            waiter.fail(code, message)
            return
        self._compactions.when_finished(lambda: waiter.fail(code, message))
