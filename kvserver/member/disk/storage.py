"""Coordinates a member's disk writes: WAL appends, backend flushes and received snapshots.

The WAL is the source of truth. Applied changes collect in the backend's buffer. About every 100 ms,
a "flush" writes them to LMDB, together with the applied index. The changes are then "durable": a
restart no longer needs their log entries, so log_retention.py may discard these entries.

Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from kvserver.limits import (
    FLUSH_BYTES_MAX,
    FLUSH_INTERVAL_SECONDS,
    FLUSH_RECORDS_MAX,
    FLUSH_SECONDS_WARN,
)
from kvserver.member.disk.interfaces import Disk
from kvserver.member.disk.log_retention import LogRetention
from kvserver.member.disk.read_ahead import ReadAhead
from kvserver.member.disk.stats import StorageStats
from kvserver.member.disk.wal_appender import WalAppender
from kvserver.member.runtime import Runtime
from kvserver.membership.codec import encode_conf_state
from kvserver.membership.ids import format_id
from kvserver.membership.legacy_image import encode_legacy_image
from kvserver.membership.membership import Membership
from kvserver.platform import failpoints
from kvserver.platform.clock import Clock
from kvserver.raft.rawnode import RawNode
from kvserver.raft.types import ConfState, Snapshot
from kvserver.storage.backend.api import BackendSnapshot, Job, Pause
from kvserver.storage.mvcc.index_builder import ReceivedIndex

INSTALL_RETRY_SECONDS: Final = 0.005


class _FlushThreadState(Enum):
    """What the flush thread is doing."""

    IDLE = auto()
    FLUSHING = auto()
    OTHER_JOB = auto()


class _TimedFlush:
    """A flush, or a step of a defragmentation, that records when the flush thread starts it. Before
    that, it may wait for seconds while the thread closes a replaced file."""

    def __init__(self, job: Job, clock: Clock) -> None:
        self.job = job
        self.warn_after_seconds = FLUSH_SECONDS_WARN
        self._clock = clock
        self._started_at: float | None = None
        """Set once, by the flush thread."""

    def run(self, pause: Pause) -> None:
        self._started_at = self._clock.monotonic()
        self.job.run(pause)

    @property
    def seconds(self) -> float:
        started_at = self._started_at
        return 0.0 if started_at is None else self._clock.monotonic() - started_at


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
        self.appender = WalAppender(runtime, disk, self.stats)
        self.retention = LogRetention(runtime, disk, self.appender, node, membership, self.stats)
        self.is_installing = False
        """Whether a database from the leader is about to replace the local database."""
        self._loop = runtime.loop
        self._clock = runtime.clock
        self._wakeup = runtime.wakeup
        self._log = runtime.log
        self._limits = runtime.limits
        self._flush_thread = disk.flush_thread
        self._wal = disk.wal
        self._snapshotter = disk.snapshotter
        self._node = node
        self._membership = membership
        self._flush_interval_seconds = config.backend_batch_interval or FLUSH_INTERVAL_SECONDS
        self._flush_records = config.backend_batch_limit or FLUSH_RECORDS_MAX
        self._conf_state = node.conf_state
        self._conf_state_bytes = encode_conf_state(node.conf_state)
        self._conf_state_index = 0
        self._is_backlogged = False
        """Whether changes are applied faster than the disk can write them."""
        self._flush_state = _FlushThreadState.IDLE
        self._other_job: tuple[Callable[[], Job], Callable[[Job], None]] | None = None
        """The arguments of `run_between_flushes`, until the flush thread is free."""
        self._is_flush_wanted = False
        self._timer: asyncio.TimerHandle | None = None
        self._flush: _TimedFlush | None = None
        self.flushed_bytes = 0
        """Total size of the new records in all backend flushes that have started so far."""
        self._waiters: list[tuple[int, Callable[[], None]]] = []
        """The callbacks of `when_durable`, each with the index that must be flushed first."""

    # -- the WAL

    @property
    def may_append(self) -> bool:
        """Whether a leader may append proposals to its log now. Those that arrive during a WAL
        write are collected, so that they share the next write and the next message."""
        return not (self.appender.writes_under_way or self._is_backlogged)

    @property
    def is_disk_behind(self) -> bool:
        """Whether the disk is so far behind that more entries from the leader would only fill the
        memory."""
        unwritten_bytes = self.appender.unwritten_bytes
        return self._is_backlogged or unwritten_bytes > self._limits.unwritten_bytes_max

    # -- the backend

    def note_conf_state(self, conf_state: ConfState, index: int) -> None:
        """Record raft's configuration as of the entry at `index`, for flushes and snapshots."""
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
        self._is_backlogged = pending_bytes > self._limits.unflushed_bytes_max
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
        if self._flush_state is not _FlushThreadState.IDLE or self.is_installing:
            self._is_flush_wanted = True
            return
        self._is_flush_wanted = False
        job = self.backend.begin_flush()
        if job is not None:
            self._flush_state = _FlushThreadState.FLUSHING
            self._flush = _TimedFlush(job, self._clock)
            self.flushed_bytes += self.backend.pending_bytes
            self._flush_thread.submit(self._flush, self._flushed)

    @property
    def flush_seconds(self) -> float:
        """How long the current flush or job of `run_between_flushes` has been running; 0 if there
        is none."""
        return 0.0 if self._flush is None else self._flush.seconds

    def warn_if_flush_is_slow(self) -> None:
        """Log a slow flush while it runs, because it may never end. The warning is repeated each
        time that the flush's age has doubled."""
        flush = self._flush
        if flush is not None and flush.seconds > flush.warn_after_seconds:
            flush.warn_after_seconds = 2 * flush.seconds
            self._log.warn(
                "database commit is still running; the disk is slow or the processor is busy",
                local_member_id=format_id(self._node.id),
                took=flush.seconds,
                expected_duration=FLUSH_SECONDS_WARN,
            )

    def _flushed(self, flush: Job) -> None:
        assert isinstance(flush, _TimedFlush)
        self._flush = None
        self._flush_state = _FlushThreadState.IDLE
        durable = self.backend.finish_flush(flush.job)
        self.stats.backend_commit.observe(flush.seconds)
        self._after_job(durable)
        # Take no snapshot before the last conf change is flushed. The snapshot would combine an
        # older index with the newer list of voters.
        if not self.is_installing and durable >= self._conf_state_index:
            self.retention.snapshot_if_due(durable, self._conf_state)
        self._is_backlogged = self.backend.pending_bytes > self._limits.unflushed_bytes_max
        self._wakeup.request()  # proposals may have waited for this flush

    def _after_job(self, durable: int) -> None:
        """Call the callbacks that waited for a flush up to the index `durable`, and give the flush
        thread its next job."""
        due = [callback for index, callback in self._waiters if index <= durable]
        self._waiters = [(index, callback) for index, callback in self._waiters if index > durable]
        for callback in due:
            callback()
        self._start_other_job()
        if self._is_flush_wanted or self._waiters:
            self.flush_now()

    def when_durable(self, callback: Callable[[], None]) -> None:
        """Call `callback` once all changes applied so far have been flushed to disk.

        The flush starts a moment later, because the caller might be in the middle of applying a
        raft entry. An immediate flush would store the entry's changes without the new applied
        index, and the entry would be applied twice after a crash."""
        self._loop.call_soon(self._when_durable, callback)

    def _when_durable(self, callback: Callable[[], None]) -> None:
        # Check for unflushed changes too, because a compaction deletes records without advancing
        # the applied index.
        is_flushing = self._flush_state is _FlushThreadState.FLUSHING
        has_changes = is_flushing or self.backend.pending_records
        if self.backend.durable_index >= self.applied_index and not has_changes:
            callback()
            return
        self._waiters.append((self.applied_index, callback))
        self.flush_now()

    # -- other work for the flush thread

    def run_between_flushes(self, make_job: Callable[[], Job], done: Callable[[Job], None]) -> None:
        """As soon as the flush thread is free, run the result of `make_job()` in it, and then call
        `done`. `done` must call `resume_flushes`; no flush starts until then. Only one such job may
        be pending at a time."""
        self._other_job = (make_job, done)
        self._start_other_job()

    def _start_other_job(self) -> None:
        if (
            self._other_job is None
            or self._flush_state is not _FlushThreadState.IDLE
            or self.is_installing
        ):
            return
        make_job, done = self._other_job
        self._other_job = None
        self._flush_state = _FlushThreadState.OTHER_JOB
        timed = _TimedFlush(make_job(), self._clock)
        self._flush = timed
        self._flush_thread.submit(timed, lambda _: self._other_job_done(timed.job, done))

    def _other_job_done(self, job: Job, done: Callable[[Job], None]) -> None:
        self._flush = None
        done(job)

    def resume_flushes(self) -> None:
        """Allow flushes again after a job of `run_between_flushes`."""
        self._flush_state = _FlushThreadState.IDLE
        if self._is_flush_wanted:
            self.flush_now()

    def close_replaced(self, close: Job) -> None:
        """Run the job that closes a replaced database file, which can take seconds."""
        self._flush_thread.submit(close, lambda _: None)

    # -- the applied state, for a member that lags too far behind

    def applied_state(self) -> tuple[Snapshot, BackendSnapshot]:
        """Return a raft snapshot at the applied index and a matching snapshot of the backend."""
        term = self._node.term_at(self.applied_index)
        assert term is not None, "the raft log lacks the term of the last applied entry"
        image = encode_legacy_image(self._membership)
        starts = self._node.storage.term_starts(self.applied_index)
        snapshot = Snapshot(self.applied_index, term, self._node.conf_state, image, starts)
        return snapshot, self.backend.open_snapshot()

    @property
    def database_bytes(self) -> int:
        """The size of the database without its free pages, including unflushed changes."""
        return self.backend.size_in_use_bytes + self.backend.pending_bytes

    def hold_log(self) -> None:
        """Postpone raft log compaction until `release_log`; see `LogRetention.hold`."""
        self.retention.hold()

    def release_log(self) -> None:
        self.retention.release()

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

        self.appender.submit(write, lambda took: self.stats.snapshot_save.observe(took))

    def install(self, snapshot: Snapshot, done: Callable[[], None]) -> None:
        """Replace the backend's file with the database that was received with `snapshot`, then call
        `done`. Waits until the flush thread is free."""
        if self._flush_state is not _FlushThreadState.IDLE:
            self._loop.call_later(INSTALL_RETRY_SECONDS, self.install, snapshot, done)
            return
        self.cancel_flush_timer()
        failpoints.hit("applyBeforeOpenSnapshot")
        path = self._snapshotter.database_path(snapshot.index)
        self.close_replaced(self.backend.adopt(path))
        failpoints.hit("applyAfterOpenSnapshot")
        self._is_backlogged = False
        self.note_conf_state(snapshot.conf_state, snapshot.index)
        self.applied_index = snapshot.index
        self.retention.installed(snapshot.index)
        done()
        self.is_installing = False
        self._after_job(self.backend.durable_index)

    def cancel_flush_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
