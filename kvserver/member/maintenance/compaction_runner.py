"""Removes compacted records from the database in short steps (spec/kv.md §9).

Applying a Compact request only makes the old revisions unreadable. Their records are removed here,
in the background. To leave time for clients, the steps are spaced by `--compaction-sleep-interval`.
After modifying many pages, the compaction also waits until these pages are flushed."""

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

DIRTY_BYTES_PER_WRITTEN_BYTE = 4
"""A compaction waits for a flush after it has modified `COMPACTION_FLUSH_BYTES` of LMDB pages. Each
byte that clients write raises that limit by this many bytes, so that the compaction keeps up."""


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
        self._compactions: deque[CompactionJob] = deque()
        self._waiters: list[Callable[[], None]] = []
        self._started_at = 0.0
        self._dirty_bytes = 0
        """The estimated size of the LMDB pages that the compaction has modified since it last
        waited for a flush."""
        self._flushed_bytes = 0
        """`MemberStorage.flushed_bytes` at the time when compaction last waited for a flush."""
        self._is_next_step_loaded = False
        """Whether the records for the next compaction step have been loaded into memory."""

    def add(self, compaction: CompactionJob) -> None:
        self._compactions.append(compaction)
        if len(self._compactions) == 1:
            self._started_at = self._clock.monotonic()
            self._flushed_bytes = self._storage.flushed_bytes
            self._steps.wake()

    def when_finished(self, callback: Callable[[], None]) -> None:
        """Call back when all current compactions are finished and durable (spec/kv.md Z4)."""
        if self._compactions:
            self._waiters.append(callback)
        else:
            self._storage.when_durable(callback)

    def drop(self) -> None:
        """Abandon all compactions, because a snapshot has replaced the store."""
        self._compactions.clear()
        self._call_waiters()

    def _step(self) -> bool:
        """Run one step of the oldest compaction. Return whether the next step can run at once."""
        if not self._compactions:
            return False
        compaction = self._compactions[0]
        if self._read_ahead.is_active and not self._is_next_step_loaded:
            self._is_next_step_loaded = True
            if self._read_ahead.begin(compaction.upcoming(), self._steps.wake):
                return False
        self._is_next_step_loaded = False
        began = self._clock.monotonic()
        is_finished = compaction.step()
        now = self._clock.monotonic()
        self.stats.pause_ms.observe(1000 * (now - began))
        self.stats.index_pause_ms.observe(1000 * (now - began))
        self._storage.flush_soon()
        if is_finished:
            self._finish(now)
            return bool(self._compactions)
        # Remove at most one batch (`--compaction-batch-limit` records) per
        # `--compaction-sleep-interval`. For example, a step that removed a tenth of a batch gets a
        # tenth of that time as its `interval`. To leave time for other work, the pause lasts at
        # least half of `interval`, and at least as long as the step took.
        took = now - began
        interval = self._pause_seconds * compaction.last_step.batches
        next_at = now + max(interval - took, interval / 2, took)
        self._dirty_bytes += compaction.last_step.dirty_bytes
        # The more clients write, the more pages the compaction may modify before it waits for a
        # flush. Otherwise it could not keep up with the writes.
        written = self._storage.flushed_bytes - self._flushed_bytes
        if self._dirty_bytes < COMPACTION_FLUSH_BYTES + DIRTY_BYTES_PER_WRITTEN_BYTE * written:
            self._steps.wake(next_at - now)
        else:
            # Wait for a flush now, because one large flush at the end would delay the WAL's syncs.
            self._dirty_bytes = 0
            self._flushed_bytes = self._storage.flushed_bytes
            self._storage.when_durable(lambda: self._steps.wake(next_at - self._clock.monotonic()))
        return False

    def _finish(self, now: float) -> None:
        compaction = self._compactions.popleft()
        took_seconds = now - self._started_at
        self.stats.total_ms.observe(1000 * took_seconds)
        self.stats.last_seconds = self._clock.wall()
        self._log.info(
            "finished scheduled compaction", compact_revision=compaction.revision, took=took_seconds
        )
        self._started_at = now
        if not self._compactions:
            self._call_waiters()

    def _call_waiters(self) -> None:
        waiters = self._waiters
        self._waiters = []
        for waiter in waiters:
            self._storage.when_durable(waiter)


class PhysicalCompactionWaiter:
    """Delays the response to a Compact request with `physical=true` until the compacted records are
    removed from the database (spec/kv.md Z4)."""

    __slots__ = ("_runner", "_waiter")

    def __init__(self, compactions: CompactionRunner, waiter: Waiter) -> None:
        self._runner = compactions
        self._waiter = waiter

    def reply(self, body: bytes) -> None:
        waiter = self._waiter
        self._runner.when_finished(lambda: waiter.reply(body))

    def fail(self, code: int, message: str) -> None:
        waiter = self._waiter
        if message != errors.Compacted.message:
            waiter.fail(code, message)
            return
        # An earlier request has compacted this revision, but its records may not be removed yet. So
        # this error is delayed like a response.
        self._runner.when_finished(lambda: waiter.fail(code, message))
