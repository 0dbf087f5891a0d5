"""Passes appends to the WAL thread, and joins those that arrive during a write (group commit).

A follower gets entries at the pace of the leader's disk. If it synced each message separately, a
slower disk would fall further and further behind. So an append waits here while a write is running,
and the next write takes all waiting appends and syncs once.

An append is encoded when it arrives, which fixes its bytes and its offset. Joining therefore
changes only the number of syncs. A crash during a joined write can leave holes in its records, as a
crash during any other write can. The next start cuts the log at the first hole."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from kvserver.member.disk.interfaces import Disk
from kvserver.member.disk.stats import StorageStats
from kvserver.member.runtime import Runtime
from kvserver.raft.types import Entry, HardState
from kvserver.storage.wal.encoder import AppendBatch

SLOW_SYNC_SECONDS: Final = 1.0
"""A WAL write that takes longer is logged as a warning."""


class WalAppender:
    """Keeps all writes to the WAL in the order in which they were encoded. Used only on the event
    loop."""

    def __init__(self, runtime: Runtime, disk: Disk, stats: StorageStats) -> None:
        self.writes_under_way = 0
        """The number of unfinished writes in the WAL thread. If it is 0, no append is waiting."""
        self.unwritten_bytes = 0
        """The size of the appends that are waiting or being written."""
        self._clock = runtime.clock
        self._log = runtime.log
        self._wal = disk.wal
        self._wal_thread = disk.wal_thread
        self._stats = stats
        self._waiting: list[AppendBatch] = []
        self._waiting_done: Callable[[], None] | None = None
        """The callback of the last waiting append."""
        self._write_started = 0.0

    @property
    def write_seconds(self) -> float:
        """How long the current write has been running; 0 if there is none."""
        return self._clock.monotonic() - self._write_started if self.writes_under_way else 0.0

    def append(
        self, hard_state: HardState | None, entries: list[Entry], done: Callable[[], None]
    ) -> None:
        """Write and sync a hard state and raft entries, then call `done` on the event loop.

        If several appends share a write, only the last one's `done` is called. It must therefore
        cover the earlier appends too, as `RawNode.persisted` does."""
        batch = self._encode(hard_state, entries)
        self._waiting.append(batch)
        self._waiting_done = done
        is_last_in_segment = batch.cut is not None
        if is_last_in_segment or not self.writes_under_way:
            self._write_waiting()

    def append_separately(
        self, hard_state: HardState | None, entries: list[Entry], done: Callable[[], None]
    ) -> None:
        """Like `append`, but share the write with no other append, so `done` is always called."""
        self._write_waiting()
        self._write([self._encode(hard_state, entries)], done)

    def submit(self, job: Callable[[], None], done: Callable[[float], None]) -> None:
        """Run a job that writes to the WAL, after all earlier appends. Then call `done` with its
        duration in seconds. The job's records must be the last that were encoded."""
        self._write_waiting()
        self._wal_thread.submit(job, done)

    def after_current_write(self, done: Callable[[], None]) -> None:
        """Call `done` when the writes that are now in the WAL thread have finished."""
        if self.writes_under_way:
            self._wal_thread.submit(lambda: None, lambda took_seconds: done())
        else:
            done()

    def _encode(self, hard_state: HardState | None, entries: list[Entry]) -> AppendBatch:
        batch = self._wal.encode(hard_state, entries, True)
        self._stats.wal_bytes += len(batch.data)
        self.unwritten_bytes += len(batch.data)
        return batch

    def _write_waiting(self) -> None:
        batches = self._waiting
        done = self._waiting_done
        if done is not None:
            self._waiting = []
            self._waiting_done = None
            self._write(batches, done)

    def _write(self, batches: list[AppendBatch], done: Callable[[], None]) -> None:
        if not self.writes_under_way:
            self._write_started = self._clock.monotonic()
        self.writes_under_way += 1
        write = partial(self._wal.write_joined, batches)
        self._wal_thread.submit(write, partial(self._written, batches, done))

    def _written(
        self, batches: list[AppendBatch], done: Callable[[], None], took_seconds: float
    ) -> None:
        self.writes_under_way -= 1
        self._write_started = self._clock.monotonic()  # the next write, if any, starts now
        for batch in batches:
            self.unwritten_bytes -= len(batch.data)
        self._stats.wal_fsync.observe(took_seconds)
        if took_seconds > SLOW_SYNC_SECONDS:
            self._log.warn("slow fdatasync", took=took_seconds, expected_duration=SLOW_SYNC_SECONDS)
        if not self.writes_under_way:
            self._write_waiting()
        done()
