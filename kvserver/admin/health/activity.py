"""Computes a member's load and latencies from consecutive readings of its metrics.

Most metrics are totals since the member started, so they don't show what it is doing now. This
module compares two "readings" (fetches of /metrics). The time between them is an "interval"."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from kvserver.admin.health.facts import FullDisk, Member, Server
from kvserver.admin.health.metrics import (
    ACTIVE_PEERS,
    CERTIFICATE_END,
    COMMIT_AGE,
    CPU,
    DISK_FREE,
    DISK_NEEDED,
    EARLY_COMPACTION,
    ELECTION_TIMEOUT,
    FAILED_PROBES,
    LATENCIES,
    MEMORY,
    QUOTA,
    READS,
    REQUEST_TIMES,
    REQUESTS,
    RETENTION_MIN,
    SERVER_ID,
    STARTED,
    USER_STOPPED,
    VERSION,
    WATCHERS,
    WRITES,
    Metrics,
)
from kvserver.limits import PEER_PROBE_FAILURES_WARN

ACTIVITY_METRICS = (REQUESTS, CPU, MEMORY, STARTED, WATCHERS, *REQUEST_TIMES, *LATENCIES.values())
LINK_AND_DISK_METRICS = (
    SERVER_ID,
    ACTIVE_PEERS,
    FAILED_PROBES,
    DISK_FREE,
    DISK_NEEDED,
    COMMIT_AGE,
    USER_STOPPED,
)
SUSTAINED_INTERVALS = 3


@dataclass(frozen=True, slots=True)
class Activity:
    """A member's work in one interval. A value is None if the member doesn't report it."""

    requests_per_second: float
    """The rate of unary calls. Streams aren't counted, because they normally end with an error
    code."""
    errors_per_second: float
    cpu_percent: float | None
    """100 is one processor core."""
    memory_bytes: float | None
    watchers: float | None
    p99_seconds: Mapping[str, float]
    """The 99th percentile of each latency that was measured in the interval, by its name in
    `LATENCIES`."""
    read_p99_seconds: float | None = None
    write_p99_seconds: float | None = None


def activity_between(before: Metrics, after: Metrics, seconds: float) -> Activity | None:
    """Compare two readings that are `seconds` apart. Returns None if the member has restarted."""
    requests_before, errors_before = _requests(before)
    requests, errors = _requests(after)
    if before.single(STARTED) != after.single(STARTED) or requests < requests_before:
        return None
    cpu_percent = None
    if after.single(CPU) is not None:
        cpu_percent = 100 * (after.total(CPU) - before.total(CPU)) / seconds
    return Activity(
        requests_per_second=(requests - requests_before) / seconds,
        errors_per_second=(errors - errors_before) / seconds,
        cpu_percent=cpu_percent,
        memory_bytes=after.single(MEMORY),
        watchers=after.single(WATCHERS),
        p99_seconds=after.p99_seconds(since=before),
        read_p99_seconds=after.request_p99_seconds(READS, since=before),
        write_p99_seconds=after.request_p99_seconds(WRITES, since=before),
    )


def _requests(metrics: Metrics) -> tuple[float, float]:
    """The numbers of all and of failed unary calls since the member started."""
    requests = errors = 0.0
    for labels, count in metrics.values(REQUESTS):
        if labels.get("grpc_type") == "unary":
            requests += count
            if labels.get("grpc_code") != "OK":
                errors += count
    return requests, errors


def observed_seconds(intervals: Sequence[Activity], name: str) -> list[float]:
    """Return each interval's 99th percentile of the latency `name`, such as "fsync". Intervals
    without such an operation are left out."""
    return [interval.p99_seconds[name] for interval in intervals if name in interval.p99_seconds]


def sustained_p99_seconds(intervals: Sequence[Activity]) -> dict[str, float]:
    """For each latency, take its last three 99th percentiles and return the lowest. That way, a
    single slow sync doesn't count as a slow disk. A latency that was measured in fewer than three
    intervals is left out. `intervals` must be sorted, oldest first."""
    sustained = {}
    for name in LATENCIES:
        recent = observed_seconds(intervals, name)[-SUSTAINED_INTERVALS:]
        if len(recent) == SUSTAINED_INTERVALS:
            sustained[name] = min(recent)
    return sustained


def with_metrics(member: Member, metrics: Metrics, p99_seconds: Mapping[str, float]) -> Member:
    """Return the member with the facts that only its metrics report, such as its program and its
    latencies."""
    if member.status is None or not metrics.samples:
        return member
    version = "".join(labels["version"] for labels, _ in metrics.values(VERSION))
    status = replace(
        member.status,
        # Before 3.6, etcd has its quota only in the metrics.
        db_quota_bytes=member.status.db_quota_bytes or int(metrics.total(QUOTA)),
        keydeck_version=version,
        server=Server.KEYDECK if version else Server.ETCD,
    )
    return replace(
        member,
        status=status,
        last_repair=metrics.last_repair(),
        certificate_ends={labels["flag"]: end for labels, end in metrics.values(CERTIFICATE_END)},
        compacts_early=metrics.total(RETENTION_MIN) > 0,
        early_compaction_time=metrics.total(EARLY_COMPACTION),
        memory_shortage=metrics.memory_shortage(),
        p99_seconds=p99_seconds,
        peer_round_trip_seconds=p99_seconds.get("network", 0.0),
        election_timeout_seconds=metrics.single(ELECTION_TIMEOUT),
    )


def with_links_and_disks(member: Member, metrics: Metrics) -> Member:
    """Return the member with the state of its peer connections, disks and stopped users. That
    changes within seconds, so `metrics` must be recent. Metrics that don't name the member are
    ignored."""
    if member.hex_id not in metrics.by_label(SERVER_ID, "server_id"):
        return member
    # etcd omits the peers to which it has never been connected.
    active = metrics.by_label(ACTIVE_PEERS, "Remote")
    connected = frozenset(int(peer, 16) for peer, value in active.items() if value > 0)
    failing = frozenset(
        int(peer, 16)
        for peer, count in metrics.by_label(FAILED_PROBES, "Remote").items()
        if count >= PEER_PROBE_FAILURES_WARN
    )
    needed = metrics.by_label(DISK_NEEDED, "disk")
    full_disks = tuple(
        FullDisk(disk == "wal", int(free_bytes), int(needed[disk]))
        for disk, free_bytes in metrics.by_label(DISK_FREE, "disk").items()
        if free_bytes < needed.get(disk, 0)
    )
    return replace(
        member,
        connected_peers=connected if active else None,
        failing_peers=failing,
        full_disks=full_disks,
        stopped_users=tuple(metrics.by_label(USER_STOPPED, "user")),
        commit_age_seconds=metrics.total(COMMIT_AGE),
    )
