"""Decides how much of the raft log a member keeps, in memory and on disk (spec/storage.md §3).

A member no longer needs an entry once its changes are flushed to the database. After enough such
entries, the member:

1. saves a raft snapshot, which holds the flushed index and the member list, but no keys;
2. allows the WAL segments before that index to be deleted;
3. compacts the log in memory, but keeps the latest entries for slow followers."""

from __future__ import annotations

from functools import partial

from kvserver.limits import (
    CATCH_UP_MEMORY_SHARE,
    LOG_HELD_BYTES_MAX,
    LOG_HELD_ENTRY_BYTES,
    LOG_HELD_MEMORY_SHARE,
    SNAPSHOT_CATCH_UP_ENTRIES,
    SNAPSHOT_ENTRIES,
)
from kvserver.member.disk.interfaces import Disk
from kvserver.member.disk.stats import StorageStats
from kvserver.member.disk.wal_appender import WalAppender
from kvserver.member.runtime import Runtime
from kvserver.membership.legacy_image import encode_legacy_image
from kvserver.membership.membership import Membership
from kvserver.platform.process_limits import available_memory_bytes
from kvserver.raft.rawnode import RawNode
from kvserver.raft.storage import MemoryStorage
from kvserver.raft.types import ConfState, HardState, Snapshot


def may_keep_entries(log: MemoryStorage, last: int, database_bytes: int, memory_bytes: int) -> bool:
    """Whether the raft entries up to index `last` are small enough to stay in memory. They are due
    for compaction, but a follower that is receiving a snapshot may need them.

    The entries may be as large as the database or `LOG_HELD_BYTES_MAX`, whichever is larger. They
    must also fit into a fixed share of `memory_bytes`, the member's available memory."""
    if last < log.first_index:
        return True
    held_bytes = 0
    for entry in log.slice(log.first_index, last):
        held_bytes += len(entry.data) + LOG_HELD_ENTRY_BYTES
    affordable_bytes = int(memory_bytes * LOG_HELD_MEMORY_SHARE)
    useful_bytes = max(LOG_HELD_BYTES_MAX, database_bytes)
    return held_bytes <= min(useful_bytes, affordable_bytes)


class LogRetention:
    """Takes raft snapshots, and discards the log before them. Used only on the event loop."""

    def __init__(
        self,
        runtime: Runtime,
        disk: Disk,
        appender: WalAppender,
        node: RawNode,
        membership: Membership,
        stats: StorageStats,
    ) -> None:
        self.discarded_index = 0
        """The index of an entry that must leave the log as soon as it is flushed, or 0."""
        self._config = runtime.config
        self._bytes_per_entry = runtime.limits.log_bytes_per_entry
        self._clock = runtime.clock
        self._log = runtime.log
        self._backend = disk.backend
        self._wal = disk.wal
        self._wal_thread = disk.wal_thread
        self._appender = appender
        self._snapshotter = disk.snapshotter
        self._node = node
        self._membership = membership
        self._stats = stats
        self._snapshot_index = node.storage.snapshot.index
        self._logged_bytes = 0
        """The size of the entries after the last snapshot, up to `_logged_index`."""
        self._logged_index = 0
        self._is_snapshot_under_way = False
        self._log_holds = 0
        self._memory_bytes = available_memory_bytes()

    def installed(self, index: int) -> None:
        """Record that a snapshot from the leader, at `index`, is now the latest snapshot."""
        self._logged_bytes = 0
        self._snapshot_index = max(self._snapshot_index, index)

    def snapshot_if_due(self, durable_index: int, conf_state: ConfState) -> None:
        """Take a raft snapshot if enough entries or bytes have been logged since the last snapshot.

        The snapshot is taken at `durable_index`, up to which the database is flushed. `conf_state`
        is the configuration at that index."""
        if self._is_snapshot_under_way:
            return
        log = self._node.storage
        first = max(self._logged_index + 1, log.first_index)
        if first <= durable_index:
            self._logged_bytes += sum(
                [len(entry.data) for entry in log.slice(first, durable_index)]
            )
            self._logged_index = durable_index
        entries_max = self._config.snapshot_count
        bytes_max = max(entries_max, SNAPSHOT_ENTRIES) * self._bytes_per_entry
        is_due = (
            durable_index - self._snapshot_index > entries_max
            or self._logged_bytes > bytes_max
            or log.offset < self.discarded_index <= durable_index
        )
        if not is_due:
            return
        self._logged_bytes = 0
        self._is_snapshot_under_way = True
        self._log.info("triggering snapshot", local_member_snapshot_index=durable_index)
        began = self._clock.monotonic()
        snapshot = self._node.storage.create_snapshot(
            durable_index, conf_state, encode_legacy_image(self._membership)
        )
        self._stats.snapshot_marshalling.observe(self._clock.monotonic() - began)
        self._wal_thread.submit(
            partial(self._snapshotter.save, snapshot),
            lambda took: self._record_snapshot(snapshot, took),
        )

    def _record_snapshot(self, snapshot: Snapshot, took_seconds: float) -> None:
        """Record a saved raft snapshot in the WAL, then allow older WAL segments to be deleted. The
        commit index is written first, because a restart ignores a snapshot beyond the stored commit
        index."""
        self._stats.snapshot_save.observe(took_seconds)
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

        self._appender.submit(write, done)

    def _compact_log(self, index: int) -> None:
        """Compact the in-memory raft log, keeping some entries for slow followers (spec/storage.md
        §3). Large entries are kept only if sending them costs less than sending the database."""
        log = self._node.storage
        if self.discarded_index <= index:
            log.compact(self.discarded_index)
        kept_entries = self._config.snapshot_catchup_entries
        database_bytes = self._backend.size_in_use_bytes + self._backend.pending_bytes
        guaranteed_bytes = max(kept_entries, SNAPSHOT_CATCH_UP_ENTRIES) * self._bytes_per_entry
        affordable_bytes = int(self._memory_bytes * CATCH_UP_MEMORY_SHARE)
        useful_bytes = min(database_bytes, LOG_HELD_BYTES_MAX)
        room_bytes = max(guaranteed_bytes, min(useful_bytes, affordable_bytes))
        # Find the last entry to discard: go back until the kept entries reach either limit.
        last = index
        while last > max(index - kept_entries, log.offset):
            room_bytes -= len(log.entries[last - log.first_index].data)
            if room_bytes < 0:
                break
            last -= 1
        if self._log_holds and may_keep_entries(log, last, database_bytes, self._memory_bytes):
            return
        if last > log.offset:
            log.compact(last)
            self._log.info("compacted Raft logs", compact_index=last)

    def hold(self) -> None:
        """Postpone raft log compaction while a snapshot is sent to a member, unless the log grows
        too large.

        The member needs the entries after the snapshot next. If they were compacted during the
        transfer, it would need another snapshot, and might never catch up (spec/peer.md §4.2)."""
        self._log_holds += 1

    def release(self) -> None:
        """Undo one call of `hold`."""
        self._log_holds -= 1

    def purge(self) -> None:
        """Delete the oldest WAL segments and snapshot files if there are more than `--max-wals` and
        `--max-snapshots` allow. Called every 30 s."""

        def purge() -> None:
            self._wal.purge(self._config.max_wals)
            self._snapshotter.purge(self._config.max_snapshots)

        self._wal_thread.submit(purge, lambda took: None)
