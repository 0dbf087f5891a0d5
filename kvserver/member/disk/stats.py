"""What the metrics report about a member's disk writes."""

from __future__ import annotations

from typing import Final

from kvserver.observability.histogram import Histogram, exponential

DISK_BUCKETS: Final = exponential(0.001, 2, 14)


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
