"""etcd_disk_*, etcd_snap_*: what the disks have taken (spec/observability.md §2.2)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvserver.member.disk.storage import DISK_BUCKETS
from kvserver.observability.histogram import Histogram
from kvserver.observability.metrics import Registry

if TYPE_CHECKING:
    from kvserver.member.disk.storage import MemberStorage
    from kvserver.rafthttp.snapshot_receiver import SnapshotReceiver


def register_disk(registry: Registry, storage: MemberStorage, received: SnapshotReceiver) -> None:
    stats = storage.stats
    no_phase = Histogram(DISK_BUCKETS)
    """LMDB changes its tree while records are written: its commits have no such phases."""
    for name, histogram, help_text in (
        (
            "etcd_disk_wal_fsync_duration_seconds",
            stats.wal_fsync,
            "The latency distributions of fsync called by WAL.",
        ),
        (
            "etcd_disk_wal_write_duration_seconds",
            stats.wal_fsync,
            "The latency distributions of write called by WAL (one call writes and syncs).",
        ),
        (
            "etcd_disk_backend_commit_duration_seconds",
            stats.backend_commit,
            "The latency distributions of commit called by backend.",
        ),
        (
            "etcd_disk_backend_defrag_duration_seconds",
            stats.defragment,
            "The latency distribution of backend defragmentation.",
        ),
        (
            "etcd_debugging_disk_backend_commit_rebalance_duration_seconds",
            no_phase,
            "The latency distributions of commit.rebalance called by bboltdb backend.",
        ),
        (
            "etcd_debugging_disk_backend_commit_spill_duration_seconds",
            no_phase,
            "The latency distributions of commit.spill called by bboltdb backend.",
        ),
        (
            "etcd_debugging_disk_backend_commit_write_duration_seconds",
            stats.backend_commit,
            "The latency distributions of commit.write called by the backend.",
        ),
        (
            "etcd_snap_db_fsync_duration_seconds",
            received.flush_seconds,
            "The latency distributions of fsyncing .snap.db file",
        ),
        (
            "etcd_debugging_snap_save_marshalling_duration_seconds",
            stats.snapshot_marshalling,
            "The marshalling cost distributions of save called by snapshot.",
        ),
        (
            "etcd_debugging_snap_save_total_duration_seconds",
            stats.snapshot_save,
            "The total latency distributions of save called by snapshot.",
        ),
        (
            "etcd_snap_fsync_duration_seconds",
            stats.snapshot_save,
            "The latency distributions of fsync called by snap.",
        ),
    ):
        registry.single(name, "histogram", help_text, lambda histogram=histogram: histogram)  # type: ignore[misc]
    registry.single(
        "etcd_disk_wal_write_bytes_total",
        "gauge",
        "Total number of bytes written in WAL.",
        lambda: stats.wal_bytes,
    )
    registry.single(
        "etcd_server_snapshot_apply_in_progress_total",
        "gauge",
        "1 if the server is applying the incoming snapshot. 0 if none.",
        lambda: int(storage.is_installing),
    )
    registry.single(
        "etcd_disk_defrag_inflight",
        "gauge",
        "Whether or not defrag is active on the member. 1 means active, 0 means not.",
        lambda: int(storage.is_defragmenting),
    )
