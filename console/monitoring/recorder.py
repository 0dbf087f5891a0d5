"""Records the health of all clusters in the console's database, for its charts.

A background thread stores one sample (a `Sample` row) per member every ten seconds. After a day,
the samples are thinned to one per five minutes, and these are kept for ninety days.

If people sign in to a cluster with personal etcd users, the cluster is sampled only if its
connection also has a stored etcd user."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from time import monotonic, time

from django.conf import settings
from django.contrib.sessions.models import Session
from django.db import IntegrityError, connections
from django.utils import timezone

from console.cluster_api import ClusterError, OutcomeUnknown
from console.cluster_api.member_metrics import Reading, member_metrics
from console.cluster_api.personal_credentials import monitored_clusters
from console.database.encoding import storable
from console.models import Cluster, LeaderChange, Sample
from console.monitoring.background import CLOCK_SKEW_MAX, exclusive, lease
from console.monitoring.memory import store_memory
from console.monitoring.sampler import Poll, sampler
from console.monitoring.thinning import thin
from console.monitoring.ticker import Ticker
from kvserver.admin.health.facts import Member
from kvserver.admin.health.model import Health, MemberHealth, State

SAMPLE_SECONDS = 10
THIN_EVERY_SECONDS = 300.0
CLUSTERS_AT_ONCE = 8
TRANSFER_SECONDS_MAX = 60
"""How long after its request a transfer of the leadership may first appear in a sample."""
HOUR = 3600
DAY = 24 * 3600


class SamplingTask:
    """The periodic task that records the health of all clusters, downsamples old records and
    deletes expired sessions."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(CLUSTERS_AT_ONCE, thread_name_prefix="sample")
        self._thinned_at = float("-inf")

    def __call__(self) -> None:
        record_all(self._pool)
        if monotonic() - self._thinned_at > THIN_EVERY_SECONDS:
            thin(int(time()))
            _delete_expired_sessions()
            self._thinned_at = monotonic()


def _delete_expired_sessions() -> None:
    """Delete the sessions that have expired, or that a wrong clock would keep for too long."""
    now = timezone.now()
    latest = now + timedelta(seconds=settings.SESSION_COOKIE_AGE) + CLOCK_SKEW_MAX
    Session.objects.exclude(expire_date__range=(now, latest)).delete()


def recorder() -> Ticker:
    """Return the ticker that samples all clusters. It runs at multiples of the interval, so that
    samples stay aligned after a restart."""
    return exclusive("recorder", lambda: SAMPLE_SECONDS - time() % SAMPLE_SECONDS, SamplingTask())


def health_polls() -> Ticker:
    """Return the ticker that polls the clusters while another process records the samples. The
    menus need these polls to show each cluster's health."""

    def poll() -> None:
        if not lease.is_held:
            sampler.all_within(monitored_clusters(), seconds=0)

    return Ticker("health polls", lambda: SAMPLE_SECONDS, poll)


def record_all(pool: ThreadPoolExecutor) -> None:
    """Record a health sample of every cluster, in parallel so that none delays the others."""
    second = int(time()) // SAMPLE_SECONDS * SAMPLE_SECONDS
    clusters = monitored_clusters()
    for cluster, poll in zip(clusters, pool.map(_poll, clusters), strict=True):
        if poll is not None:
            with suppress(IntegrityError):  # the connection was removed meanwhile
                record(cluster, poll.health, second, poll.first_term)
                store_memory(cluster, poll.memory)
            _delete_early_samples(cluster, second)


def _delete_early_samples(cluster: Cluster, second: int) -> None:
    """Delete the samples of the next minute that were stored before the sample of `second`.

    They come from a clock that was ahead, and their low revisions would look like a restore. Later
    samples stay for now, because it may be the present clock that is wrong."""
    samples = cluster.samples.filter(grain_seconds=SAMPLE_SECONDS)
    current = samples.filter(second=second).order_by("pk").values("pk")[:1]
    samples.filter(second__range=(second + 1, second + 60), pk__lt=current).delete()


def _poll(cluster: Cluster) -> Poll | None:
    try:
        return sampler.poll(cluster)
    except Exception:
        # For example, a secret can't be decrypted. The connection's pages report that.
        return None
    finally:
        connections.close_all()


def record(cluster: Cluster, health: Health, second: int, first_term: int = 0) -> None:
    """Store a sample of each member, and the leader change if there is one. `second` is the Unix
    time of the samples, and `first_term` is described in `Poll`."""
    Sample.objects.bulk_create(_rows(cluster, health, second), ignore_conflicts=True)
    if health.leader is None:
        return  # a change is recorded once a leader is known
    leader = storable(health.leader.label)
    last = cluster.leader_changes.order_by("pk").last()
    if last is None or last.after != leader or last.term != health.term:
        # Terms repeat after a restore, so this change replaces an old one with the same term.
        same = cluster.leader_changes.filter(term=health.term, after=leader)
        same.filter(second__lt=second).delete()
        # The only voter is elected at each of its starts, and at no other time. A change before the
        # console's first poll may come from a restart of the members together with the console.
        is_restart = (health.has_member_list and health.voters == 1) or health.term == first_term
        is_planned = is_restart or bool(last and _was_requested(last, health.leader, health.term))
        LeaderChange.objects.get_or_create(
            cluster=cluster,
            term=health.term,
            after=leader,
            defaults={
                "second": second,
                "before": last.after if last else "",
                "is_planned": is_planned,
            },
        )


@contextmanager
def planned_transfer(cluster: Cluster, term: int, target: Member) -> Iterator[None]:
    """Wrap a request, sent in `term`, to make `target` the leader, so that the change counts as
    planned. The row is stored first, because a sample may see the change before the response."""
    second = int(time())
    cluster.leader_transfers.filter(second__lt=second - TRANSFER_SECONDS_MAX).delete()
    transfer = cluster.leader_transfers.create(second=second, term=term, member=target.hex_id)
    try:
        yield
    except ClusterError as error:
        if not isinstance(error, OutcomeUnknown):
            transfer.delete()
        raise


def _was_requested(last: LeaderChange, leader: Member, term: int) -> bool:
    """Whether the console's transfers of the leadership explain the change from `last` to `leader`.
    Each transfer ends one term, so any further term comes from an unplanned election."""
    transfers = last.cluster.leader_transfers.filter(
        second__gte=int(time()) - TRANSFER_SECONDS_MAX, term__range=(last.term, term - 1)
    )
    is_chosen = transfers.filter(term=term - 1, member=leader.hex_id).exists()
    return is_chosen and transfers.values("term").distinct().count() == term - last.term


def _is_planned_absence(row: MemberHealth) -> bool:
    is_new_learner = row.member.is_learner and not row.member.is_started
    return row.member.status is None and (is_new_learner or row.state is State.DEFRAGMENTING)


def _rows(cluster: Cluster, health: Health, second: int) -> Iterable[Sample]:
    for row in health.rows:
        member = row.member
        status = row.member.status
        sample = Sample(
            cluster=cluster,
            second=second,
            grain_seconds=SAMPLE_SECONDS,
            member=member.hex_id,
            name=storable(member.label),
            is_up=status is not None,
            is_planned_absence=_is_planned_absence(row),
            is_leader=row.is_leader,
        )
        if status is not None:
            sample.db_size_bytes = status.db_size_bytes
            sample.db_in_use_bytes = status.db_in_use_bytes
            sample.db_quota_bytes = status.db_quota_bytes
            sample.revision = status.revision
            sample.applied_index = status.applied_index
            sample.applied_lag = status.applied_lag
            sample.round_trip_ms = 1000 * (member.round_trip_seconds or 0)
            _add_activity(sample, member_metrics.of(member))
        yield sample


def _add_activity(sample: Sample, reading: Reading) -> None:
    if not reading.intervals:
        return
    activity = reading.intervals[-1]
    sample.requests_per_second = activity.requests_per_second
    sample.errors_per_second = activity.errors_per_second
    sample.cpu_percent = activity.cpu_percent
    sample.memory_bytes = activity.memory_bytes
    sample.watchers = activity.watchers
    sample.fsync_ms = _milliseconds(activity.p99_seconds.get("fsync"))
    sample.commit_ms = _milliseconds(activity.p99_seconds.get("commit"))
    sample.apply_ms = _milliseconds(activity.p99_seconds.get("apply"))
    sample.read_ms = _milliseconds(activity.read_p99_seconds)
    sample.write_ms = _milliseconds(activity.write_p99_seconds)
    # Use the last known peer latency, because etcd probes its peers only every 30 seconds.
    sample.peer_ms = _milliseconds(reading.latest_seconds("network"))


def _milliseconds(seconds: float | None) -> float | None:
    return None if seconds is None else 1000 * seconds


def leader_tenure(cluster: Cluster, health: Health, now: float | None = None) -> str:
    """Describe how long the leader has been leading, or return "" if that is unknown.

    Examples: "since 13:20 UTC" in the first hour, then "for 6 d", or "for at least 3 h" if the
    console didn't observe the election. The text changes at most once an hour.
    """
    if health.leader is None:
        return ""
    change = cluster.leader_changes.order_by("pk").last()
    if change is None or change.after != health.leader.label or change.term != health.term:
        return ""
    seconds = (time() if now is None else now) - change.second
    if seconds < HOUR:
        since = timezone.localtime(datetime.fromtimestamp(change.second, UTC))
        return f"since {since:%H:%M %Z}" if change.before else ""
    length = f"{int(seconds // DAY)} d" if seconds >= DAY else f"{int(seconds // HOUR)} h"
    return f"for {length}" if change.before else f"for at least {length}"
