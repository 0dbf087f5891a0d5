"""Measures the size of a cluster's history, a few seconds at a time."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field
from functools import lru_cache

from console.cluster_api import Reader
from console.domain.maintenance.reclaim import Reclaim
from console.domain.paging import EVERYTHING

SCAN_SECONDS = 1.5


@dataclass(slots=True)
class _Slot:
    lock: threading.Lock = field(default_factory=threading.Lock)
    reclaim: Reclaim | None = None
    measured_at: float = 0.0


@lru_cache(8)
def _slot(*identity: object) -> _Slot:
    return _Slot()


def measure_history(reader: Reader, term: int, age_seconds_max: float = 0.0) -> Reclaim:
    """Continue the measurement where the last call ended, unless it is complete and younger than
    `age_seconds_max`. A compaction starts it again, and so does another Raft `term`, because the
    cluster may have been restored. Raises `ClusterError`."""
    cluster = reader.cluster
    slot = _slot(cluster.pk, cluster.changed_at, hash(cluster.credentials), term)
    with slot.lock:
        known = slot.reclaim
        if known and known.is_complete and time.monotonic() - slot.measured_at < age_seconds_max:
            return known
        slot.reclaim = None  # a scan that fails has added only some of its events
        newest, compacted = reader.retained(EVERYTHING)
        if known is None or known.compacted != compacted or known.newest > newest:
            known = Reclaim(compacted, newest)
        known.newest = newest
        if not known.is_complete:
            start = known.read_to + 1
            scan = reader.scan(EVERYTHING, start=start, until=newest, seconds=SCAN_SECONDS)
            for event in scan:
                known.add(event)
            known.read_to = max(known.read_to, scan.covered().read_to)
        slot.reclaim, slot.measured_at = known, time.monotonic()
        return known
