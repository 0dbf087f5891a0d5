"""Builds the summary of each cluster that the cluster list page shows.

A summary has a verdict (the cluster's most serious problem, if any), the time of the last backup,
and a small chart of the write rate. Each point of the chart covers a time slot of SLOT_SECONDS."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from time import time

from django.db.models import F, Max

from console.cluster_api import check_endpoint
from console.cluster_api.certificates import Expiry, certificates
from console.cluster_api.personal_credentials import with_stored_user
from console.domain.alerts import LAG_MAX
from console.domain.charts.series import write_rate
from console.domain.cluster.endpoints import missing_endpoints
from console.domain.cluster.verdict import Verdict, verdict_for
from console.models import BackupCheck, Cluster, Sample, Snapshot
from console.monitoring.alerts import console_verdict
from console.monitoring.background import CLOCK_SKEW_MAX
from console.monitoring.sampler import Poll, sampler
from console.monitoring.thinning import FINE_SECONDS
from kvserver.admin.health.facts import MemberStatus
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.model import Health, Severity

WAIT_SECONDS = 0.8
HOUR_SECONDS = 3600
SLOT_SECONDS = 120
SPARK_WIDTH = 84
SPARK_HEIGHT = 20
UNKNOWN = Verdict(Severity.WARN, "Unknown", "Waiting for a health check.", is_known=False)
SIGN_IN = Verdict(
    Severity.WARN,
    "Unknown",
    "Sign in with your etcd user to see this cluster's health.",
    "Sign in",
    "etcd_sign_in",
    is_known=False,
)
UNKNOWN_USER = Verdict(
    Severity.WARN,
    "Unknown etcd user",
    "The cluster has no user with the name in the connection's client certificate, so it denies "
    "access to all keys. Create that user, or use another certificate.",
    "View members",
    "overview",
    finding_id=FindingId.CREDENTIALS_REJECTED,
)


@dataclass(frozen=True, slots=True)
class Writes:
    """A cluster's write rate in revisions per second: the current rate and a chart of the last
    hour. `line` and `area` are the chart's SVG paths. `rate` is None if there are no recent
    samples, or if the cluster has no quorum."""

    rate: float | None
    line: str
    area: str


@dataclass(frozen=True, slots=True)
class Summary:
    cluster: Cluster
    verdict: Verdict
    health: Health | None
    certificate: Expiry | None
    backup_at: datetime | None
    """The newest time that can be restored."""
    continuous_status: str
    writes: Writes

    @property
    def largest(self) -> MemberStatus | None:
        """The status of the member with the largest database."""
        rows = self.health.rows if self.health else ()
        known = [row.member.status for row in rows if row.member.status]
        return max(known, key=lambda status: status.db_size_bytes, default=None)

    @property
    def quota_percent(self) -> int:
        largest = self.largest
        if largest is None or largest.db_quota_bytes <= 0:
            return 0
        return min(100, 100 * largest.db_size_bytes // largest.db_quota_bytes)

    @property
    def up(self) -> list[bool]:
        return [row.is_running for row in self.health.rows] if self.health else []

    @property
    def up_count(self) -> int:
        return sum(self.up)

    @property
    def has_continuous_backup(self) -> bool:
        age = self.backup_seconds
        return self.continuous_status == "on" and age is not None and age < LAG_MAX.total_seconds()

    @property
    def is_backup_unknown(self) -> bool:
        """Whether the last check, if there was one, leaves open that there is a backup."""
        return self.continuous_status in ("", "unknown", "starting")

    @property
    def backup_seconds(self) -> float | None:
        return (datetime.now(UTC) - self.backup_at).total_seconds() if self.backup_at else None


def summaries(clusters: Sequence[Cluster]) -> list[Summary]:
    """The summary of each cluster, the one with the most serious problem first."""
    polled = [
        cluster if cluster.credentials else with_stored_user(cluster)
        for cluster in clusters
        if _can_poll(cluster)
    ]
    polls = dict(zip(polled, sampler.all_within(polled, WAIT_SECONDS), strict=True))
    checks = {check.pk: check for check in BackupCheck.objects.filter(cluster__in=clusters)}
    writes = _write_rates(clusters)
    for cluster, poll in polls.items():
        if poll and not poll.health.has_quorum:
            writes[cluster.pk] = replace(writes[cluster.pk], rate=None)
    found = [
        Summary(
            cluster,
            verdict_of(cluster, poll),
            poll.health if poll else None,
            certificates.first_to_expire(row.member for row in poll.health.rows) if poll else None,
            _backup_time(check := checks.get(cluster.pk) or BackupCheck(cluster=cluster)),
            check.continuous_status,
            writes[cluster.pk],
        )
        for cluster, poll in zip(clusters, map(polls.get, clusters), strict=True)
    ]
    return sorted(found, key=lambda summary: (-summary.verdict.severity, summary.cluster.name))


def _backup_time(check: BackupCheck) -> datetime | None:
    """Return the check's result, or the time of a snapshot that was verified after it. This doesn't
    read the backups' storage, which can hang."""
    verified = Snapshot.objects.filter(cluster=check.pk, state=Snapshot.State.VERIFIED)
    if check.checked_at:
        verified = verified.filter(taken_at__gt=check.checked_at)
    latest = datetime.now(UTC) + CLOCK_SKEW_MAX  # a wrong clock may date a backup ahead
    times = [check.restorable_at, *verified.values_list("taken_at", flat=True)]
    return max((time for time in times if time and time <= latest), default=None)


def last_poll(cluster: Cluster) -> Poll | None:
    """Return the latest background poll, without making a request. If the cluster isn't monitored,
    return the latest poll with this person's credentials."""
    return sampler.latest(with_stored_user(cluster) if cluster.is_monitored else cluster)


def endpoints_to_add(cluster: Cluster) -> Sequence[str]:
    """Return the addresses of responding voters that an admin should add to the connection.

    The result is empty unless the connection depends on one member or has no working endpoint."""
    poll = last_poll(cluster)
    return poll.endpoints_to_add if poll else ()


def missing_endpoints_of(cluster: Cluster) -> Sequence[str]:
    """Return the addresses of all responding voters that the connection lacks."""
    poll = last_poll(cluster)
    members = [row.member for row in poll.health.rows] if poll else []
    return missing_endpoints(members, set(map(check_endpoint, cluster.endpoint_list)))


def _can_poll(cluster: Cluster) -> bool:
    return bool(cluster.credentials or cluster.is_monitored)


def verdict_of(cluster: Cluster, poll: Poll | None) -> Verdict:
    """Return the most serious problem with a cluster's members, its backups or its monitoring."""
    verdict = UNKNOWN if _can_poll(cluster) else SIGN_IN
    if poll:
        verdict = verdict_for(poll.health, poll.seen_seconds)
        if poll.is_user_unknown and verdict.severity < UNKNOWN_USER.severity:
            verdict = UNKNOWN_USER
    other = console_verdict(cluster)
    return other if other and other.severity > verdict.severity else verdict


def _write_rates(clusters: Sequence[Cluster]) -> dict[int, Writes]:
    """Compute each cluster's write rate from the samples of the last hour."""
    until = int(time()) // SLOT_SECONDS
    first = until - HOUR_SECONDS // SLOT_SECONDS
    rows = (
        Sample.objects.filter(
            cluster__in=clusters, grain_seconds=FINE_SECONDS, second__gte=first * SLOT_SECONDS
        )
        .annotate(slot=F("second") / SLOT_SECONDS)
        .values_list("cluster", "slot")
        .annotate(Max("revision"))
    )
    revisions: defaultdict[int, dict[int, int]] = defaultdict(dict)
    for cluster, slot, revision in rows:
        revisions[cluster][slot] = revision
    return {
        cluster.pk: _write_rate_chart(revisions[cluster.pk], first, until) for cluster in clusters
    }


def _write_rate_chart(revisions: dict[int, int], first: int, until: int) -> Writes:
    """Compute the write rate and the SVG paths of its chart. `revisions` has the revision in each
    time slot from `first` to `until`."""
    rates = {
        slot: write_rate(revisions[slot] - revisions[slot - 1], SLOT_SECONDS) or 0.0
        for slot in range(first + 1, until + 1)
        if revisions.get(slot) and revisions.get(slot - 1)
    }
    if not rates:
        return Writes(None, "", "")
    step = SPARK_WIDTH / (until - first - 1)
    top = max(max(rates.values()), 0.01)
    points = []
    for slot, rate in rates.items():
        x = (slot - first - 1) * step
        height_share = 0.9 * rate / top
        y = SPARK_HEIGHT * (1 - height_share)  # in SVG, y grows downwards
        points.append(f"{x:.1f},{y:.1f}")
    line = "M" + " L".join(points)
    first_x, _ = points[0].split(",")
    last_x, _ = points[-1].split(",")
    area = f"{line} L{last_x},{SPARK_HEIGHT} L{first_x},{SPARK_HEIGHT}Z"
    # Prefer the last complete slot, because the newest slot is still being sampled.
    return Writes(rates.get(until - 1, rates.get(until)), line, area)
