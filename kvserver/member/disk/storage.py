"""Coordinates a member's disk writes: WAL appends, backend flushes and raft snapshots.

The WAL is the source of truth. Applied changes collect in the backend's buffer and are written to
LMDB a tenth of a second later, together with the applied index. A snapshot record follows once LMDB
has durably passed its index; only then are older WAL segments released (spec/storage.md §3).

Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from kvserver.limits import (
    CATCH_UP_MEMORY_SHARE,
    FLUSH_BYTES_MAX,
    FLUSH_INTERVAL_SECONDS,
    FLUSH_RECORDS_MAX,
    LOG_BYTES_PER_ENTRY,
    LOG_HELD_BYTES_MAX,
    LOG_HELD_ENTRY_BYTES,
    LOG_HELD_MEMORY_SHARE,
    SNAPSHOT_CATCH_UP_ENTRIES,
    SNAPSHOT_ENTRIES,
    UNFLUSHED_BYTES_MAX,
    UNWRITTEN_BYTES_MAX,
)
from kvserver.member.disk.interfaces import Disk
from kvserver.member.disk.read_ahead import ReadAhead
from kvserver.member.runtime import Runtime
from kvserver.membership.codec import encode_conf_state
from kvserver.membership.legacy_image import encode_legacy_image
from kvserver.membership.membership import Membership
from kvserver.observability.histogram import Histogram, exponential
from kvserver.observability.logs import Logger
from kvserver.platform import failpoints
from kvserver.platform.process_limits import available_memory_bytes
from kvserver.raft.rawnode import RawNode
from kvserver.raft.storage import MemoryStorage
from kvserver.raft.types import ConfState, Entry, HardState, Snapshot
from kvserver.storage.backend.api import BackendSnapshot, Defragmented, FileBackend, Job
from kvserver.storage.mvcc.index_builder import ReceivedIndex

INSTALL_RETRY_SECONDS: Final = 0.005
DISK_BUCKETS: Final = exponential(0.001, 2, 14)


def may_hold(log: MemoryStorage, last: int, database_bytes: int, memory_bytes: int) -> bool:
    """Whether the raft entries up to index `last`, which are due for compaction, are small enough
    to be kept in memory for a follower that is receiving a snapshot."""
    if last < log.first_index:
        return True
    held_bytes = 0
    for entry in log.slice(log.first_index, last):
        held_bytes += len(entry.data) + LOG_HELD_ENTRY_BYTES
    affordable_bytes = int(memory_bytes * LOG_HELD_MEMORY_SHARE)
    return held_bytes <= max(LOG_HELD_BYTES_MAX, min(database_bytes, affordable_bytes))


def database_sizes(backend: FileBackend) -> dict[str, int]:
    """Return the database's sizes as log fields."""
    return {
        "current_db_size_bytes": backend.size_bytes,
        "current_db_size_in_use_bytes": backend.size_in_use_bytes,
    }


def log_defragment(log: Logger, outcome: Defragmented, **fields: float) -> None:
    if outcome.failure:
        log.warn("failed to defragment", **fields, error=outcome.failure)
    else:
        before, after = outcome.size_bytes_before, outcome.size_bytes_after
        log.info("finished defragment", **fields, size_before=before, size_after=after)


class StorageStats:
    """Durations and sizes of writes, for the metrics."""

    def __init__(self) -> None:
        self.wal_fsync = Histogram(DISK_BUCKETS)
        self.wal_bytes = 0
        self.backend_commit = Histogram(DISK_BUCKETS)
        self.defragment = Histogram(exponential(0.1, 2, 13))
        self.scrubs = 0
        self.scrubbed_rows = 0
        self.snapshot_marshalling = Histogram(DISK_BUCKETS)
        self.snapshot_save = Histogram(DISK_BUCKETS)


class MemberStorage:
    """Writes a member's WAL, backend and raft snapshots, and keeps the three consistent."""

    def __init__(self, runtime: Runtime, disk: Disk, node: RawNode, membership: Membership) -> None:
        config = runtime.config
        self.backend = disk.backend
        self.authors = disk.authors
        self.stats = StorageStats()
        self.read_ahead = ReadAhead(runtime.loop, disk.backend)
        self.received_index = ReceivedIndex()
        self.applied_index = disk.backend.applied_position.consistent_index
        """The index of the last raft entry whose changes are in the backend or its write buffer."""
        self.appends_under_way = 0
        self.is_defragmenting = False
        self.defragmented_share = 0.0
        """How much of the database a running defragmentation has copied, from 0 to 1."""
        self.is_installing = False
        """Whether a database from the leader is about to replace this one."""
        self._loop = runtime.loop
        self._clock = runtime.clock
        self._wakeup = runtime.wakeup
        self._log = runtime.log
        self._flush_thread = disk.flush_thread
        self._wal = disk.wal
        self._snapshotter = disk.snapshotter
        self._wal_thread = disk.wal_thread
        self._node = node
        self._membership = membership
        self._snapshot_index = node.storage.snapshot.index
        self._flush_interval_seconds = config.backend_batch_interval or FLUSH_INTERVAL_SECONDS
        self._flush_records = config.backend_batch_limit or FLUSH_RECORDS_MAX
        self._snapshot_entries = config.snapshot_count
        self._catch_up_entries = config.snapshot_catchup_entries
        self._snapshot_bytes = max(self._snapshot_entries, SNAPSHOT_ENTRIES) * LOG_BYTES_PER_ENTRY
        self._logged_bytes = 0
        """The size of the entries after the last snapshot, up to `_logged_index`."""
        self._logged_index = 0
        self._wal_files_max = config.max_wals
        self._snapshot_files_max = config.max_snapshots
        self._conf_state = node.conf_state
        self._conf_state_bytes = encode_conf_state(node.conf_state)
        self._conf_state_index = 0
        self._unwritten_bytes = 0
        self._append_started = 0.0
        self._is_backlogged = False
        """Whether changes are applied faster than the disk can write them."""
        self._is_job_under_way = False
        self._is_step_under_way = False
        """Whether that job is a step of a defragmentation."""
        self._defragment_waiters: list[Callable[[str], None]] = []
        self._next_defragment: list[Callable[[str], None]] = []
        self._defragment_started = 0.0
        self._is_snapshot_under_way = False
        self._log_holds = 0
        self._memory_bytes = available_memory_bytes()
        self._is_flush_wanted = False
        self._timer: asyncio.TimerHandle | None = None
        self._flush_started = 0.0
        self.flushed_bytes = 0
        """Total size of the new records in all backend flushes that have started so far."""
        self._waiters: list[tuple[int, Callable[[], None]]] = []

    # -- the WAL

    @property
    def may_append(self) -> bool:
        """Whether new raft entries may be written to the WAL now. Entries that arrive during a
        write are collected for the next write (group commit)."""
        return not (self.appends_under_way or self._is_backlogged)

    @property
    def is_disk_behind(self) -> bool:
        """Whether more entries from the leader would only pile up in memory."""
        return self._is_backlogged or self._unwritten_bytes > UNWRITTEN_BYTES_MAX

    @property
    def append_seconds(self) -> float:
        """How long the current WAL write has been running; 0 if there is none."""
        return self._clock.monotonic() - self._append_started if self.appends_under_way else 0.0

    def append(
        self, hard_state: HardState | None, entries: list[Entry], done: Callable[[], None]
    ) -> None:
        """Write and sync a hard state and raft entries in the WAL thread, then call `done` on the
        event loop."""

        def finished(took_seconds: float) -> None:
            self.appends_under_way -= 1
            self._append_started = self._clock.monotonic()  # of the next one, if any
            self._unwritten_bytes -= size
            self.stats.wal_fsync.observe(took_seconds)
            if took_seconds > 1.0:
                self._log.warn("slow fdatasync", took=took_seconds, expected_duration=1.0)
            done()

        batch = self._wal.encode(hard_state, entries, True)
        size = len(batch.data)
        self.stats.wal_bytes += size
        self._unwritten_bytes += size
        if not self.appends_under_way:
            self._append_started = self._clock.monotonic()
        self.appends_under_way += 1
        self._wal_thread.submit(partial(self._wal.write, batch), finished)

    def after_appends(self, done: Callable[[], None]) -> None:
        """Call `done` when the WAL writes that are in progress have finished."""
        if self.appends_under_way:
            self._wal_thread.submit(lambda: None, lambda took_seconds: done())
        else:
            done()

    # -- the backend

    def note_conf_state(self, conf_state: ConfState, index: int) -> None:
        self._conf_state = conf_state
        self._conf_state_bytes = encode_conf_state(conf_state)
        self._conf_state_index = index

    def note_applied(self, index: int, term: int) -> None:
        """Record that the entries up to `index` are in the backend's buffer, and schedule a
        flush."""
        failpoints.hit("beforeWritebackBuf")
        self.applied_index = index
        self.backend.set_applied_position(index, term, self._conf_state_bytes)
        pending_bytes = self.backend.pending_bytes
        self._is_backlogged = pending_bytes > UNFLUSHED_BYTES_MAX
        if pending_bytes >= FLUSH_BYTES_MAX or self.backend.pending_records >= self._flush_records:
            self.flush_now()
        else:
            self.flush_soon()

    def flush_soon(self) -> None:
        """Schedule a flush of the backend's buffer to LMDB, even if no more entries are applied."""
        if self._timer is None:
            self._timer = self._loop.call_later(self._flush_interval_seconds, self.flush_now)

    def flush_now(self) -> None:
        """Flush the backend's buffer to LMDB, as soon as the flush thread is free."""
        self.cancel_flush_timer()
        if self._is_job_under_way or self.is_installing:
            self._is_flush_wanted = True
            return
        self._is_flush_wanted = False
        job = self.backend.begin_flush()
        if job is not None:
            self._is_job_under_way = True
            self._flush_started = self._clock.monotonic()
            self.flushed_bytes += self.backend.pending_bytes
            self._flush_thread.submit(job, self._flushed)

    def _flushed(self, job: Job) -> None:
        self._is_job_under_way = False
        durable = self.backend.finish_flush(job)
        self.stats.backend_commit.observe(self._clock.monotonic() - self._flush_started)
        self._after_job(durable)
        self._maybe_snapshot(durable)
        self._is_backlogged = self.backend.pending_bytes > UNFLUSHED_BYTES_MAX
        self._wakeup.request()  # proposals may have waited for this

    def _after_job(self, durable: int) -> None:
        due = [callback for index, callback in self._waiters if index <= durable]
        self._waiters = [pair for pair in self._waiters if pair[0] > durable]
        for callback in due:
            callback()
        self._start_step()
        if self._is_flush_wanted or self._waiters:
            self.flush_now()

    def when_durable(self, callback: Callable[[], None]) -> None:
        """Call `callback` once all changes applied so far have been flushed to disk.

        The flush starts a moment later, because the caller might be in the middle of applying a
        raft entry. Flushing its changes without its index would apply it again after a crash."""
        self._loop.call_soon(self._when_durable, callback)

    def _when_durable(self, callback: Callable[[], None]) -> None:
        # A compaction's deletions don't advance the index.
        is_flushing = self._is_job_under_way and not self._is_step_under_way
        has_changes = is_flushing or self.backend.pending_records
        if self.backend.durable_index >= self.applied_index and not has_changes:
            callback()
            return
        self._waiters.append((self.applied_index, callback))
        self.flush_now()

    # -- defragmentation

    def defragment(self, done: Callable[[str], None]) -> None:
        """Rewrite the backend's file while requests are served. Call `done` with the error text, or
        with "" on success. If that is already under way, it is done again afterwards."""
        self._next_defragment.append(done)
        self._start_defragment()

    def _start_defragment(self) -> None:
        if self.is_defragmenting or not self._next_defragment:
            return
        self.is_defragmenting = True
        self._defragment_started = self._clock.monotonic()
        self._log.info("starting defragment", **database_sizes(self.backend))

        def begin() -> None:
            self._defragment_waiters, self._next_defragment = self._next_defragment, []
            self._start_step()

        self.when_durable(begin)

    def _start_step(self) -> None:
        """Start the next step of a defragmentation, if the flush thread is free."""
        if self._defragment_waiters and not (self._is_job_under_way or self.is_installing):
            job = self.backend.begin_defragment()
            assert job is not None
            self._is_job_under_way = self._is_step_under_way = True
            self._flush_thread.submit(job, self._step_done)

    def _step_done(self, job: Job) -> None:
        """Steps and flushes take turns, so that neither can hold up the other."""
        self._is_job_under_way = self._is_step_under_way = False
        outcome, close = self.backend.finish_defragment(job)
        if self._is_flush_wanted:
            self.flush_now()
        if not outcome.is_finished:
            total = max(self.backend.size_in_use_bytes, outcome.size_bytes_after, 1)
            self.defragmented_share = outcome.size_bytes_after / total
            self._start_step()
            return
        self._flush_thread.submit(close, lambda _: None)
        self.is_defragmenting, self.defragmented_share = False, 0.0
        took = self._clock.monotonic() - self._defragment_started
        self.stats.defragment.observe(took)
        log_defragment(self._log, outcome, took=took)
        waiters, self._defragment_waiters = self._defragment_waiters, []
        for done in waiters:
            done(outcome.failure)
        self._start_defragment()

    # -- raft snapshots

    def _maybe_snapshot(self, durable: int) -> None:
        if self._is_snapshot_under_way or self.is_installing or durable < self._conf_state_index:
            return
        log = self._node.storage
        first = max(self._logged_index + 1, log.first_index)
        if first <= durable:
            self._logged_bytes += sum([len(entry.data) for entry in log.slice(first, durable)])
            self._logged_index = durable
        if (
            durable - self._snapshot_index <= self._snapshot_entries
            and self._logged_bytes <= self._snapshot_bytes
        ):
            return
        self._logged_bytes = 0
        self._is_snapshot_under_way = True
        self._log.info("triggering snapshot", local_member_snapshot_index=durable)
        began = self._clock.monotonic()
        snapshot = self._node.storage.create_snapshot(
            durable, self._conf_state, encode_legacy_image(self._membership)
        )
        self.stats.snapshot_marshalling.observe(self._clock.monotonic() - began)
        self._wal_thread.submit(
            partial(self._snapshotter.save, snapshot),
            lambda took: self._record_snapshot(snapshot, took),
        )

    def _record_snapshot(self, snapshot: Snapshot, took_seconds: float) -> None:
        """Record a saved raft snapshot in the WAL, then allow older WAL segments to be deleted. The
        commit index is written first, because a restart ignores a snapshot beyond the stored commit
        index."""
        self.stats.snapshot_save.observe(took_seconds)
        status = self._node.status()
        hard_state = HardState(status.term, status.vote, status.committed)
        commit = self._wal.encode(hard_state, [], True)
        record = self._wal.encode_snapshot(snapshot.index, snapshot.term, snapshot.conf_state)

        def write() -> None:
            self._wal.write(commit)
            self._wal.write(record)
            self._wal.release_to(snapshot.index)
            self._snapshotter.release_databases(snapshot.index)

        def done(took: float) -> None:
            self._is_snapshot_under_way = False
            self._snapshot_index = max(self._snapshot_index, snapshot.index)
            self._log.info("saved snapshot", snapshot_index=snapshot.index)
            self._compact_log(snapshot.index)

        self._wal_thread.submit(write, done)

    def _compact_log(self, index: int) -> None:
        """Compact the in-memory raft log, keeping some entries for slow followers (spec/storage.md
        §3). Large entries are kept only if sending them costs less than sending the database."""
        log = self._node.storage
        room = max(self._catch_up_entries, SNAPSHOT_CATCH_UP_ENTRIES) * LOG_BYTES_PER_ENTRY
        affordable_bytes = int(self._memory_bytes * CATCH_UP_MEMORY_SHARE)
        room = max(room, min(self.database_bytes, LOG_HELD_BYTES_MAX, affordable_bytes))
        last = index
        while last > max(index - self._catch_up_entries, log.offset):
            room -= len(log.entries[last - log.first_index].data)
            if room < 0:
                break
            last -= 1
        if self._log_holds and may_hold(log, last, self.database_bytes, self._memory_bytes):
            return
        if last > log.offset:
            log.compact(last)
            self._log.info("compacted Raft logs", compact_index=last)

    # -- the applied state, for a member that lags too far behind

    def applied_state(self) -> tuple[Snapshot, BackendSnapshot]:
        """Return a raft snapshot at the applied index and a matching snapshot of the backend."""
        term = self._node.term_at(self.applied_index)
        assert term is not None, "the last applied entry is in the log, or right before it"
        image = encode_legacy_image(self._membership)
        starts = self._node.storage.term_starts(self.applied_index)
        snapshot = Snapshot(self.applied_index, term, self._node.conf_state, image, starts)
        return snapshot, self.backend.open_snapshot()

    @property
    def database_bytes(self) -> int:
        """The size of the database without its free pages, including unflushed changes."""
        return self.backend.size_in_use_bytes + self.backend.pending_bytes

    def hold_log(self) -> None:
        """Postpone raft log compaction while a snapshot is sent to a member, unless the log grows
        too large (spec/peer.md §4.2)."""
        self._log_holds += 1

    def release_log(self) -> None:
        self._log_holds -= 1

    # -- snapshots of the leader

    def save_received(self, snapshot: Snapshot) -> None:
        """Save a raft snapshot from the leader: first its file, then its WAL record. The backend
        and the snapshot files must not change until this snapshot is installed."""
        self.is_installing = True
        record = self._wal.encode_snapshot(snapshot.index, snapshot.term, snapshot.conf_state)

        def write() -> None:
            failpoints.hit("raftBeforeSaveSnap")
            self._snapshotter.save(snapshot)
            self._wal.write(record)
            failpoints.hit("raftAfterSaveSnap")

        self._wal_thread.submit(write, lambda took: self.stats.snapshot_save.observe(took))

    def install(self, snapshot: Snapshot, done: Callable[[], None]) -> None:
        """Replace the backend's file with the database that was received with `snapshot`, then call
        `done`. Waits until the flush thread is free."""
        if self._is_job_under_way:
            self._loop.call_later(INSTALL_RETRY_SECONDS, self.install, snapshot, done)
            return
        self.cancel_flush_timer()
        failpoints.hit("applyBeforeOpenSnapshot")
        path = self._snapshotter.database_path(snapshot.index)
        self._flush_thread.submit(self.backend.adopt(path), lambda _: None)
        failpoints.hit("applyAfterOpenSnapshot")
        self._is_backlogged = False
        self.note_conf_state(snapshot.conf_state, snapshot.index)
        self.applied_index = snapshot.index
        self._logged_bytes = 0
        self._snapshot_index = max(self._snapshot_index, snapshot.index)
        done()
        self.is_installing = False
        self._after_job(self.backend.durable_index)

    def purge(self) -> None:
        """Delete the oldest WAL segments and snapshot files if there are more than `--max-wals` and
        `--max-snapshots` allow. Called every 30 s."""

        def purge() -> None:
            self._wal.purge(self._wal_files_max)
            self._snapshotter.purge(self._snapshot_files_max)

        self._wal_thread.submit(purge, lambda took: None)

    def cancel_flush_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
