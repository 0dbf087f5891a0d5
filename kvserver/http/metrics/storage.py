"""Metrics of the disk, the store, watches and leases (spec/observability.md §2.2-§2.4)."""

from __future__ import annotations

from kvserver.apply.applier import Applier
from kvserver.lease.lessor import Lessor
from kvserver.member.disk.defragmenter import Defragmenter
from kvserver.member.disk.free_space import FreeSpace
from kvserver.member.disk.stats import DISK_BUCKETS
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.maintenance.compaction_runner import CompactionRunner
from kvserver.member.maintenance.quota_reserve import QuotaReserve
from kvserver.member.runtime import Runtime
from kvserver.member.sliced_reads import SlicedReads
from kvserver.observability.histogram import Histogram
from kvserver.observability.metrics import Registry
from kvserver.observability.watch_times import WatchTimes
from kvserver.rafthttp.snapshot_receiver import SnapshotReceiver
from kvserver.storage.member_record import MemberRecord
from kvserver.storage.mvcc.store import Store
from kvserver.watch.hub import WatchHub


def register_disk(
    registry: Registry,
    storage: MemberStorage,
    defragmenter: Defragmenter,
    received: SnapshotReceiver,
) -> None:
    stats = storage.stats
    empty = Histogram(DISK_BUCKETS)
    commit = "etcd_debugging_disk_backend_commit"
    save = "etcd_debugging_snap_save"
    for name, help_text, histogram in (
        ("etcd_disk_wal_fsync", "Time to write and sync the WAL.", stats.wal_fsync),
        ("etcd_disk_wal_write", "Time to write and sync the WAL.", stats.wal_fsync),
        ("etcd_disk_backend_commit", "Duration of a database commit.", stats.backend_commit),
        ("etcd_disk_backend_defrag", "Duration of a defragmentation.", stats.defragment),
        (f"{commit}_write", "Duration of a database commit.", stats.backend_commit),
        (f"{commit}_rebalance", "Empty: LMDB's commits have no such phase.", empty),
        (f"{commit}_spill", "Empty: LMDB's commits have no such phase.", empty),
        (f"{save}_marshalling", "Time to encode a raft snapshot.", stats.snapshot_marshalling),
        (f"{save}_total", "Time to save a raft snapshot.", stats.snapshot_save),
        ("etcd_snap_fsync", "Time to save a raft snapshot.", stats.snapshot_save),
        ("etcd_snap_db_fsync", "Time to sync a received database.", received.flush_seconds),
    ):
        registry.histogram(f"{name}_duration_seconds", help_text, histogram)
    registry.gauge(
        "etcd_disk_wal_write_bytes_total", "Bytes written to the WAL.", lambda: stats.wal_bytes
    )
    registry.gauge(
        "keydeck_backend_commit_age_seconds",
        "How long the current database commit has been running; 0 if there is none.",
        lambda: storage.flush_seconds,
    )
    registry.gauge(
        "etcd_server_snapshot_apply_in_progress_total",
        "1 while a received snapshot is installed.",
        lambda: storage.is_installing,
    )
    registry.gauge(
        "etcd_disk_defrag_inflight", "1 during a defragmentation.", lambda: defragmenter.is_running
    )
    registry.gauge(
        "keydeck_defrag_progress_ratio",
        "The share of the database that a running defragmentation has copied.",
        lambda: defragmenter.copied_share,
    )
    # A scrub reads the whole database in the background, and verifies each row's checksum.
    registry.counter(
        "keydeck_scrub_passes_total", "Scrubs that found no damage.", lambda: stats.scrubs
    )
    registry.counter(
        "keydeck_scrub_rows_total", "Rows that scrubs have verified.", lambda: stats.scrubbed_rows
    )


def register_free_space(registry: Registry, space: FreeSpace) -> None:
    registry.labelled(
        "keydeck_disk_free_bytes",
        "gauge",
        "Free space. The label `disk` is data, or wal for a separate disk with the log.",
        lambda: [({"disk": disk.name}, disk.free_bytes) for disk in space.disks],
    )
    registry.labelled(
        "keydeck_disk_needed_bytes",
        "gauge",
        "The space that should be free, for a copy of the data in use and the next log file.",
        lambda: [({"disk": disk.name}, disk.needed_bytes) for disk in space.disks],
    )


def register_reserve(registry: Registry, reserve: QuotaReserve) -> None:
    registry.labelled(
        "keydeck_quota_user_stopped",
        "gauge",
        "1 for each user whose writes are refused, because they would fill the database.",
        # Old etcd releases accept names that aren't UTF-8.
        lambda: [({"user": user.encode(errors="replace").decode()}, 1) for user in reserve.stopped],
    )


def register_repairs(registry: Registry, record: MemberRecord) -> None:
    registry.labelled(
        "keydeck_last_repair_timestamp_seconds",
        "gauge",
        "When this member last replaced its database, log or directory. Missing if it never did.",
        lambda: [({"part": last.part}, last.wall_seconds) for last in record.repairs[-1:]],
    )


def register_store(
    registry: Registry, store: Store, applier: Applier, storage: MemberStorage
) -> None:
    backend = storage.backend
    for prefix in ("etcd_mvcc", "etcd_debugging_mvcc"):  # dashboards for 3.4 use the second
        registry.gauge(
            f"{prefix}_db_total_size_in_bytes", "Size of the database.", lambda: backend.size_bytes
        )
        registry.counter(f"{prefix}_range_total", "Range reads.", lambda: store.counters.ranges)
        registry.counter(f"{prefix}_put_total", "Puts.", lambda: store.counters.puts)
        registry.counter(f"{prefix}_delete_total", "Deletions.", lambda: store.counters.deletes)
        registry.counter(f"{prefix}_txn_total", "Transactions.", lambda: store.counters.txns)
    registry.gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Size of the database without its free pages.",
        lambda: backend.size_in_use_bytes,
    )
    registry.gauge(
        "etcd_server_quota_backend_bytes",
        "The size limit of the database.",
        lambda: max(applier.quota_bytes, 0),
    )
    registry.gauge("etcd_mvcc_db_open_read_transactions", "Always 1.", lambda: 1)
    registry.gauge("etcd_debugging_mvcc_keys_total", "Keys.", lambda: store.live_keys)
    registry.gauge(
        "etcd_debugging_mvcc_current_revision",
        "The store's current revision.",
        lambda: store.revision,
    )
    registry.gauge(
        "etcd_debugging_mvcc_compact_revision",
        "The revision of the last compaction.",
        lambda: max(store.compact_revision, 0),
    )
    registry.gauge(
        "etcd_debugging_mvcc_total_put_size_in_bytes",
        "Bytes of the keys and values of all puts.",
        lambda: store.counters.put_bytes,
    )


def register_maintenance(
    registry: Registry, store: Store, sliced_reads: SlicedReads, compactions: CompactionRunner
) -> None:
    stats = compactions.stats
    for name, help_text, histogram in (
        ("db_compaction_pause", "Duration of one step of a compaction.", stats.pause_ms),
        ("index_compaction_pause", "Duration of one step of a compaction.", stats.index_pause_ms),
        ("db_compaction_total", "Duration of a compaction.", stats.total_ms),
    ):
        name = f"etcd_debugging_mvcc_{name}_duration_milliseconds"
        registry.histogram(name, help_text, histogram)
    registry.gauge(
        "etcd_debugging_mvcc_db_compaction_last",
        "Unix time of the last compaction; 0 after a start.",
        lambda: stats.last_seconds,
    )
    registry.counter(
        "etcd_debugging_mvcc_db_compaction_keys_total",
        "Records that compactions have removed.",
        lambda: store.compactions.removed_records,
    )
    registry.histogram(
        "etcd_mvcc_hash_duration_seconds", "Duration of a Hash call.", sliced_reads.hash_seconds
    )
    registry.histogram(
        "etcd_mvcc_hash_rev_duration_seconds",
        "Duration of a HashKV call.",
        sliced_reads.hash_rev_seconds,
    )
    registry.histogram(
        "etcd_disk_backend_snapshot_duration_seconds",
        "Duration of a backup.",
        sliced_reads.backup_seconds,
    )


def register_watches(registry: Registry, hub: WatchHub, watch_times: WatchTimes) -> None:
    registry.gauge(
        "etcd_debugging_mvcc_watch_stream_total", "Watch streams.", lambda: len(hub.streams)
    )
    registry.gauge("etcd_debugging_mvcc_watcher_total", "Watchers.", lambda: hub.watcher_count)
    registry.gauge(
        "etcd_debugging_mvcc_slow_watcher_total",
        "Unsynced watchers.",
        lambda: hub.slow_watcher_count,
    )
    registry.gauge(
        "etcd_debugging_mvcc_pending_events_total",
        "Revisions not yet sent to watchers because their streams are full.",
        lambda: hub.pending_revisions,
    )
    registry.counter("etcd_debugging_mvcc_events_total", "Sent events.", lambda: hub.events_sent)
    for name, help_text, histogram in (
        ("watch_stream_duration", "Time to send a response with events.", watch_times.responses),
        ("watch_stream_duration_per_event", "Time to send an event.", watch_times.events),
        ("control_stream_duration", "Time to answer a watch request.", watch_times.control),
        ("progress_duration", "Time to send a progress notification.", watch_times.progress),
    ):
        name = f"etcd_debugging_server_watch_send_loop_{name}_seconds"
        registry.histogram(name, help_text, histogram)


def register_leases(registry: Registry, runtime: Runtime, lessor: Lessor) -> None:
    registry.counter("etcd_debugging_lease_granted_total", "Grants.", lambda: lessor.granted_total)
    registry.counter(
        "etcd_debugging_lease_revoked_total", "Revocations.", lambda: lessor.revoked_total
    )
    registry.counter(
        "etcd_debugging_lease_renewed_total", "Renewals.", lambda: lessor.renewed_total
    )
    registry.counter(
        "etcd_debugging_server_lease_expired_total",
        "Expired leases.",
        lambda: runtime.counters.leases_expired,
    )
    registry.histogram("etcd_debugging_lease_ttl_total", "TTLs of granted leases.", lessor.ttls)
