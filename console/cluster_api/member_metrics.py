"""Reads and caches each member's /metrics, for the pages, the diagnosis and the charts.

A reading is the result of one request. Counters and histograms are totals since the member's start,
so current rates and latencies (the activity) come from the difference between two readings."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field, replace

from kvserver.admin.health.activity import (
    ACTIVITY_METRICS,
    LINK_AND_DISK_METRICS,
    Activity,
    activity_between,
    observed_seconds,
    sustained_p99_seconds,
    with_links_and_disks,
    with_metrics,
)
from kvserver.admin.health.facts import Member
from kvserver.admin.health.log_progress import PENDING_WRITE_METRICS, PendingWrites
from kvserver.admin.health.metrics import (
    CERTIFICATE_END,
    EARLY_COMPACTION,
    ELECTION_TIMEOUT,
    LAST_REPAIR,
    MEMORY_SHORTAGE,
    QUOTA,
    RETENTION_MIN,
    VERSION,
    Metrics,
    read_member_metrics,
)
from kvserver.client import ClientConfig

INTERVAL_SECONDS = 10.0
INTERVALS_KEPT = 12
READ_SECONDS_MAX = 3.0
RECENT_SECONDS_MAX = 25.0
"""An older reading says nothing about a member's connections and disks."""
WAIT_SECONDS = 0.3
"""How long a poll of the cluster waits for metrics. If they arrive later, the next poll uses
them."""
ETCD_VERSION = "etcd_server_version"
METRIC_NAMES = (
    CERTIFICATE_END,
    LAST_REPAIR,
    MEMORY_SHORTAGE,
    EARLY_COMPACTION,
    ELECTION_TIMEOUT,
    RETENTION_MIN,
    QUOTA,
    VERSION,
    ETCD_VERSION,
    *ACTIVITY_METRICS,
    *LINK_AND_DISK_METRICS,
    *PENDING_WRITE_METRICS,
)
NO_METRICS = Metrics(())
ClusterState = frozenset[tuple[int, int, int]]
"""The ID, raft term and leader's ID of each member that responds."""


@dataclass(frozen=True, slots=True)
class Reading:
    """A member's latest metrics. `intervals` has its activity between recent readings, oldest
    first. If the latest attempt to read the metrics failed, `failure` is the reason.
    `cluster_state` is the state in which the metrics were requested."""

    metrics: Metrics = NO_METRICS
    monotonic_seconds: float = 0.0
    intervals: tuple[Activity, ...] = ()
    failure: str = ""
    cluster_state: ClusterState = frozenset()
    pending_writes: PendingWrites = field(default_factory=PendingWrites)

    def followed_by(self, metrics: Metrics, monotonic_seconds: float) -> Reading:
        """Return the next reading: the new `metrics`, and the activity since this reading."""
        seconds = monotonic_seconds - self.monotonic_seconds
        activity = (
            activity_between(self.metrics, metrics, seconds) if self.metrics.samples else None
        )
        intervals = (*self.intervals, activity) if activity else ()
        pending_writes = self.pending_writes.followed_by(metrics, monotonic_seconds)
        return Reading(
            metrics, monotonic_seconds, intervals[-INTERVALS_KEPT:], pending_writes=pending_writes
        )

    def latest_seconds(self, name: str) -> float | None:
        """The 99th percentile of the latency `name`, from the last interval that measured it."""
        observed = observed_seconds(self.intervals, name)
        return observed[-1] if observed else None


class MemberMetrics:
    """A thread-safe cache of the members' metrics. They are read once per interval, and also when
    the `ClusterState` changes: a member may have restarted with another program or quota, and
    readings from before and after a restart would together show a connection as missing."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(8, thread_name_prefix="metrics")
        self._lock = threading.Lock()
        self._attempts: dict[tuple[int, str], tuple[tuple[ClusterState, float], Future[None]]] = {}
        """The latest request for each (member ID, URL), as (period, future). A period is (cluster
        state, number of the interval), and has at most one request."""
        self._readings: dict[tuple[int, str], Reading] = {}

    def of(self, member: Member) -> Reading:
        """Return the member's cached metrics. The result is empty if the member doesn't respond."""
        return self._readings.get((member.id, member.reached_at), Reading())

    def added_to(self, members: Sequence[Member], config: ClientConfig) -> tuple[Member, ...]:
        """Refresh outdated metrics, and return copies of `members` with the values that come from
        metrics: the server program, the quota, the last repair and the sustained latencies."""
        state = frozenset(
            (member.id, member.status.raft_term, member.status.leader_id)
            for member in members
            if member.status
        )
        started = [self._start_if_due(member, state, config) for member in members]
        wait([future for future in started if future], WAIT_SECONDS)
        return tuple(_with_reading(member, self.of(member), state) for member in members)

    def _start_if_due(
        self, member: Member, state: ClusterState, config: ClientConfig
    ) -> Future[None] | None:
        if member.status is None or not member.reached_at:
            return None
        key = member.id, member.reached_at
        period = state, time.time() // INTERVAL_SECONDS
        with self._lock:
            if key in self._attempts:
                last_period, future = self._attempts[key]
                if last_period == period or not future.done():
                    return None
            future = self._pool.submit(self._read, member, state, config)
            self._attempts[key] = period, future
            return future

    def _read(self, member: Member, state: ClusterState, config: ClientConfig) -> None:
        before = self.of(member)
        try:
            reading = before.followed_by(_fetch(member, config), time.monotonic())
            reading = replace(reading, cluster_state=state)
        except OSError as error:
            reading = replace(before, intervals=(), failure=error.strerror or str(error))
        self._readings[member.id, member.reached_at] = reading


def _fetch(member: Member, config: ClientConfig) -> Metrics:
    if not member.reached_at.startswith("http"):
        raise OSError("the console can't read metrics through a Unix socket")
    metrics = read_member_metrics(config, member, READ_SECONDS_MAX, *METRIC_NAMES)
    if not metrics.total(ETCD_VERSION):
        raise OSError(f"the response doesn't have the metrics of a member: it lacks {ETCD_VERSION}")
    return metrics


def _with_reading(member: Member, reading: Reading, state: ClusterState) -> Member:
    is_recent = time.monotonic() - reading.monotonic_seconds < RECENT_SECONDS_MAX
    if is_recent and reading.cluster_state == state and not reading.failure:
        member = with_links_and_disks(member, reading.metrics)
        member = replace(member, waiting_writes=reading.pending_writes.waiting(time.monotonic()))
    return with_metrics(member, reading.metrics, sustained_p99_seconds(reading.intervals))


member_metrics = MemberMetrics()
