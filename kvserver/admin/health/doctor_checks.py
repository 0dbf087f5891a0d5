"""Runs the checks of `kvctl doctor`.

`examine` begins with the quick diagnosis that the console and the operator also use. It then:

- reads the members' metrics for a few seconds, to find slow disks and a slow network;
- reads when the certificates expire;
- looks for risky settings: no compaction, no TLS, no authentication, wrong URLs."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise

from kvserver.admin.endpoint_guard import EndpointGuard
from kvserver.admin.health.activity import (
    LINK_AND_DISK_METRICS,
    SUSTAINED_INTERVALS,
    Activity,
    activity_between,
    observed_seconds,
    sustained_p99_seconds,
    with_links_and_disks,
    with_metrics,
)
from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.exposure import check_exposure
from kvserver.admin.health.facts import Member, SecondCluster
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.latency_checks import SLOW_WRITE_FINDINGS
from kvserver.admin.health.leader_changes import check_average_changes
from kvserver.admin.health.log_progress import PENDING_WRITE_METRICS, STUCK_SECONDS, PendingWrites
from kvserver.admin.health.metrics import (
    CERTIFICATE_END,
    COMMIT_AGE,
    EARLY_COMPACTION,
    ELECTION_TIMEOUT,
    LAST_REPAIR,
    LATENCIES,
    LEADER_CHANGES,
    MEMORY_SHORTAGE,
    QUOTA,
    RETENTION_MIN,
    STARTED,
    VERSION,
    Metrics,
    read_member_metrics,
)
from kvserver.admin.health.model import Finding, Health, Severity
from kvserver.admin.health.observer import REPEAT_SECONDS, Observer, certificate_end
from kvserver.admin.health.unfinished_work import (
    FORCED,
    PEER_URL,
    check_flags,
    check_learners,
    check_urls,
)
from kvserver.client import Client, Endpoint
from kvserver.client.waiting import in_thread, monotonic
from kvserver.platform.clock import SystemClock

PEER_PORT_SECONDS = 1.0
"""The timeout for connecting to a peer port. It is short, because firewalls often block that
port."""
INTERVAL_SECONDS = 1.0
INTERVALS_MAX = 5
ROUND_TRIPS_MIN = 10
UNCOMPACTED_REVISIONS_MAX = 10_000
COMPACTED = "etcd_debugging_mvcc_compact_revision"
AUTO_COMPACTION = "keydeck_auto_compaction_enabled"
METRICS = (
    CERTIFICATE_END,
    FORCED,
    PEER_URL,
    LAST_REPAIR,
    MEMORY_SHORTAGE,
    EARLY_COMPACTION,
    ELECTION_TIMEOUT,
    RETENTION_MIN,
    QUOTA,
    VERSION,
    COMPACTED,
    AUTO_COMPACTION,
    LEADER_CHANGES,
    STARTED,
    *LINK_AND_DISK_METRICS,
    *PENDING_WRITE_METRICS,
    *LATENCIES.values(),
)


def examine(
    client: Client, seconds: float, cluster_id: int = 0, second_cluster: SecondCluster | None = None
) -> Health:
    """Diagnose a cluster with its metrics, certificates and settings.

    This can take several seconds: it waits for an election to end, checks that lagging voters and
    waiting writes make progress, and measures the disks' latency. `seconds` is each request's
    timeout. Without `cluster_id`, the cluster at most of the endpoints is diagnosed."""
    observer = Observer(client, guard=EndpointGuard(client, cluster_id))
    observation = observer.observe_progress(seconds)
    while diagnose(observation).has_finding(FindingId.ELECTION):
        threading.Event().wait(REPEAT_SECONDS)
        observation = observer.observe_progress(seconds)
    exposure = None
    if observation.has_quorum:
        # etcd sends this check's requests through Raft. So if it can't commit, its metrics show a
        # pending write even while no client writes.
        exposure = in_thread(lambda: list(check_exposure(client, observation.members)))
        wait([exposure], INTERVAL_SECONDS)
    samplers = [_Sampler(client, member, seconds) for member in observation.members]
    if observation.has_quorum:
        _sample_disk_latencies(samplers)
        _follow_pending_writes(samplers)
    members = tuple(sampler.measured_member() for sampler in samplers)
    certificate_ends = _certificate_ends(client, members, seconds)
    health = diagnose(
        replace(
            observation,
            members=members,
            certificate_ends=certificate_ends,
            second_cluster=second_cluster,
        )
    )
    if not health.has_quorum:
        return health
    first_readings = [sampler.readings[0] for sampler in samplers if sampler.readings]
    findings = [
        *health.findings,
        *check_average_changes(first_readings, health.voters, observation.wall_seconds),
        *_check_samples(samplers, health),
        *check_compaction(health.revision, first_readings),
        *(exposure.result() if exposure and not health.are_writes_waiting else ()),
        *check_learners(health),
    ]
    if health.has_member_list:
        findings += check_urls(members)
        for sampler in samplers:
            if sampler.readings:  # These come first, because they explain failing connections.
                findings[:0] = check_flags(sampler.member, sampler.readings[0], len(members))
    findings.sort(key=lambda finding: -finding.severity)
    return replace(health, findings=tuple(findings))


def examine_links(client: Client, seconds: float, cluster_id: int = 0) -> Health:
    """Diagnose a cluster with one reading of its metrics, which shows the members' connections. The
    arguments are those of `examine`."""
    observation = Observer(client, guard=EndpointGuard(client, cluster_id)).observe(seconds)
    samplers = [_Sampler(client, member, seconds) for member in observation.members]
    members = tuple(sampler.measured_member() for sampler in samplers)
    return diagnose(replace(observation, members=members))


def _certificate_ends(
    client: Client, members: Sequence[Member], seconds: float
) -> dict[str, float]:
    """Return when the certificate at each URL expires.

    The peer ports of Keydeck members are skipped, because their metrics already report the expiry,
    and a rejected connection would appear in their logs."""
    timeouts = {member.reached_at: seconds for member in members}
    for member in members:
        if not member.runs_keydeck:
            timeouts |= dict.fromkeys(member.peer_urls, PEER_PORT_SECONDS)
    ends = {}
    for url, timeout in timeouts.items():
        if url.startswith("https"):
            with suppress(ValueError):  # a URL that clients can't parse
                if end := certificate_end(client.config, Endpoint.parse(url), timeout):
                    ends[url] = end
    return ends


class _Sampler:
    """Reads one member's metrics repeatedly, until a reading fails."""

    def __init__(self, client: Client, member: Member, seconds: float) -> None:
        self.member = member
        self.readings: list[Metrics] = []
        self.pending_writes = PendingWrites()
        self._config = client.config
        self._seconds = seconds
        self._is_readable = member.reached_at.startswith("http")
        self.read()
        self._first_read_at = SystemClock().wall()

    def read(self) -> None:
        if self._is_readable:
            try:
                metrics = read_member_metrics(self._config, self.member, self._seconds, *METRICS)
                self.readings.append(metrics)
                self.pending_writes = self.pending_writes.followed_by(metrics, monotonic())
            except OSError:
                self.pending_writes = PendingWrites()
                self._is_readable = False

    def intervals(self) -> list[Activity]:
        activities = [activity_between(*pair, INTERVAL_SECONDS) for pair in pairwise(self.readings)]
        return [activity for activity in activities if activity]

    def sample_count(self, latency: str) -> int:
        """Return the number of intervals that measured a latency, such as "fsync"."""
        return len(observed_seconds(self.intervals(), latency))

    def measured_member(self) -> Member:
        if not self.readings:
            return self.member
        first = self.readings[0]
        p99_seconds = sustained_p99_seconds(self.intervals())
        offset = None if first.wall_seconds is None else first.wall_seconds - self._first_read_at
        return replace(
            with_links_and_disks(with_metrics(self.member, first, p99_seconds), first),
            clock_offset_seconds=offset,
            commit_age_seconds=max(reading.total(COMMIT_AGE) for reading in self.readings),
            peer_round_trip_seconds=usual_round_trip_seconds(first),
            waiting_writes=self.pending_writes.waiting(monotonic()),
        )


def usual_round_trip_seconds(metrics: Metrics) -> float:
    """Return the median of a member's round trips to its peers, or 0 if it has measured too few.

    Members probe each other only a few times a minute, so all probes since the start count. The
    99th percentile would report one past incident for days."""
    if metrics.total(f"{LATENCIES['network']}_count") < ROUND_TRIPS_MIN:
        return 0.0
    return metrics.quantile(LATENCIES["network"], 0.5) or 0.0


def _sample_disk_latencies(samplers: Sequence[_Sampler]) -> None:
    """Read the members' metrics until each has enough samples of its log and its database, at most
    INTERVALS_MAX times. If no member is writing, stop after the first interval."""
    for _ in range(INTERVALS_MAX):
        threading.Event().wait(INTERVAL_SECONDS)
        for sampler in samplers:
            sampler.read()
        is_writing = any(sampler.sample_count("fsync") for sampler in samplers)
        needs_more = _lacking_samples(samplers, "fsync") or _lacking_samples(samplers, "commit")
        if not (is_writing and needs_more):
            return


def _follow_pending_writes(samplers: Sequence[_Sampler]) -> None:
    """If writes are pending, read the members' metrics until something is committed, or until the
    writes have waited for STUCK_SECONDS."""
    statuses = [sampler.member.status for sampler in samplers if sampler.member.status]
    commit_index = max((status.raft_index for status in statuses), default=0)
    while all(sampler.pending_writes.commit_index <= commit_index for sampler in samplers):
        pending = [sampler.pending_writes for sampler in samplers]
        since = [writes.since_seconds for writes in pending if writes.readings]
        if not since or monotonic() - min(since) >= STUCK_SECONDS:
            return
        threading.Event().wait(INTERVAL_SECONDS)
        for sampler in samplers:
            sampler.read()


def _lacking_samples(samplers: Sequence[_Sampler], latency: str) -> str:
    """Return the names of the members with too few samples of a latency, separated by commas."""
    return ", ".join(
        sampler.member.label
        for sampler in samplers
        if sampler.readings and sampler.sample_count(latency) < SUSTAINED_INTERVALS
    )


def _check_samples(samplers: Sequence[_Sampler], health: Health) -> Iterator[Finding]:
    """Report that the disks are fast enough, or that there were too few samples to tell."""
    if health.are_writes_waiting or any(row.is_stalled for row in health.rows):
        return  # a hung disk completes no sync, however many writes there are
    if any(map(health.has_finding, SLOW_WRITE_FINDINGS)):
        return
    if names := _lacking_samples(samplers, "fsync"):
        summary = f"There were too few writes just now to judge the disks ({names})."
        advice = "Run kvctl doctor again while clients are writing."
        yield Finding(FindingId.LATENCY_UNKNOWN, Severity.OK, "Disks", summary, advice)
    elif names := _lacking_samples(samplers, "commit"):
        summary = (
            "WAL fsync latency is normal, but too few database commits have completed to measure "
            f"commit latency ({names})."
        )
        advice = "Unless --backend-batch-interval explains that, check the disk and the CPU load."
        yield Finding(FindingId.LATENCY_UNKNOWN, Severity.OK, "Disks", summary, advice)
    elif any(sampler.readings for sampler in samplers):
        yield Finding(
            FindingId.LATENCY, Severity.OK, "Disks", "The disks are fast enough at the moment."
        )


def check_compaction(revision: int, readings: Sequence[Metrics]) -> Iterator[Finding]:
    """Report if the history has never been compacted, unless a member reports automatic compaction.
    `revision` is the current revision, and `readings` has the metrics of each member."""
    known = [metrics for metrics in readings if metrics.single(COMPACTED) is not None]
    is_compacted = any(metrics.total(COMPACTED) > 0 for metrics in known)
    has_auto_compaction = any(
        metrics.total(AUTO_COMPACTION) or metrics.total(RETENTION_MIN) for metrics in known
    )
    if not known or is_compacted or has_auto_compaction:
        return
    summary = f"The history has never been compacted, and has reached revision {revision}."
    advice = (
        "Start the members with --auto-compaction-retention=24h, unless a client compacts it. "
        "Otherwise the database grows until it is full."
    )
    severity = Severity.WARN if revision > UNCOMPACTED_REVISIONS_MAX else Severity.OK
    yield Finding(FindingId.NEVER_COMPACTED, severity, "No compaction", summary, advice)
