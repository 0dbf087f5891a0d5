"""Raises and resolves alerts about clusters, their backups and the console itself.

Clusters are checked every CHECK_SECONDS. Their backups are checked in a separate thread, because
the storage can hang. An alert goes through three states:

1. Pending: a check has found a problem. No message is sent yet.
2. Firing: enough checks have found the problem (`Problem.checks_min`).
3. Resolved: CHECKS_MIN checks in a row haven't found the problem.

All state is in the database, so a restart neither repeats nor loses an alert. A problem that a
restarted console can't see yet isn't resolved either."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta

from django.db.models import Q, QuerySet
from django.urls import reverse
from django.utils.timezone import now

from console.backups.checks import check_files
from console.cluster_api.personal_credentials import with_stored_user
from console.database.encoding import storable
from console.domain.alerts import (
    BACKUP_FAILED,
    BACKUP_KINDS,
    BACKUP_OVERDUE,
    CHECKS_MIN,
    LAG_MAX,
    NEW_TIMELINE,
    NOT_MONITORED,
    STORED_USER_REJECTED,
    Problem,
    cluster_problems,
    first_cause,
    one_problem_per_kind,
    stall_problems,
)
from console.domain.cluster.verdict import Verdict
from console.models import (
    Alert,
    BackupCheck,
    Cluster,
    Delivery,
    SnapshotSchedule,
)
from console.monitoring.background import (
    have_tasks_succeeded,
    stalled_tasks,
)
from console.monitoring.continuous_backup import LAGGING, backup_state
from console.monitoring.sampler import sampler
from console.monitoring.scheduled_snapshots import schedule_state
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.model import Severity

CHECK_SECONDS = 10.0
BACKUP_CHECK_SECONDS = 30.0
"""Backups are checked less often, because S3 charges for each listing."""
PENDING_CHECKS = 5
"""A pending alert is kept for this many checks that don't find its problem, because a check can
miss a short outage."""
WARM_UP = timedelta(seconds=30)
"""How long a process must poll a cluster to find every problem. For example, only several polls
show that a member's log has stopped."""
RETENTION = timedelta(days=90)


def check_clusters() -> None:
    """Update the alerts about the health of all clusters, and delete old alerts."""
    # Alerts about the console itself have no cluster either, but their `scope` is empty.
    orphans = Alert.objects.filter(cluster=None).exclude(scope="")
    _close(orphans, "The connection was removed from the console.")
    expired = Alert.objects.filter(resolved_at__lt=now() - RETENTION)
    expired.exclude(deliveries__state=Delivery.State.PENDING).delete()  # the clock may be ahead
    Delivery.objects.filter(alert=None, created_at__lt=now() - RETENTION).delete()
    _check_each_cluster(_check_health)


def check_backups() -> None:
    """Update the alerts about the backups of all clusters."""
    # A snapshot is expected from the time of its schedule, which a wrong clock may date ahead.
    SnapshotSchedule.objects.filter(changed_at__gt=now()).update(changed_at=now())
    check_files()
    _check_each_cluster(_check_backups)


def _check_each_cluster(check: Callable[[Cluster], None]) -> None:
    """Run a check on all clusters. An error with one cluster doesn't stop the others; all errors
    are raised at the end, as an `ExceptionGroup`."""
    errors = []
    for cluster in Cluster.objects.all():
        try:
            check(cluster)
        except Exception as error:
            errors.append(error)
    if errors:
        raise ExceptionGroup("some clusters couldn't be checked for alerts", errors)


def check_console() -> None:
    """Update the alert about the console's background work."""
    problems = stall_problems(stalled_tasks())
    _update(None, Alert.objects.filter(scope=""), problems, is_complete=have_tasks_succeeded())


def console_verdict(cluster: Cluster) -> Verdict | None:
    """Return the most serious problem with a cluster's backups, its monitoring or the console."""
    backups = Alert.objects.firing().filter(cluster=cluster, kind__in=BACKUP_KINDS)
    # Look for stalled background tasks now, instead of reading their stored alert. The task that
    # stores alerts may have stalled too.
    problems: list[Problem | Alert] = [*stall_problems(stalled_tasks()), *backups]
    if cluster.asks_sign_in and cluster.is_monitored:
        # Monitoring uses the etcd user that is stored in the connection. Pages poll with personal
        # credentials, so their polls wouldn't show that the stored user is rejected.
        poll = sampler.latest(with_stored_user(cluster))
        if poll and poll.health.has_finding(FindingId.CREDENTIALS_REJECTED):
            problems.append(STORED_USER_REJECTED)
    worst = max(problems, key=lambda problem: problem.severity, default=None)
    if worst is None:
        return None
    return Verdict(
        Severity(worst.severity), worst.title, worst.text, "View alerts", "cluster_alerts"
    )


def _check_health(cluster: Cluster) -> None:
    alerts = cluster.alerts.exclude(kind__in=BACKUP_KINDS)
    if not cluster.is_monitored:
        _close(alerts, "The cluster is no longer monitored.")
        return
    poll = sampler.latest(with_stored_user(cluster))
    if poll is None:
        _update(cluster, alerts, [NOT_MONITORED], is_complete=False)
        return
    job_id = poll.defragmentation.job_id if poll.defragmentation else 0
    problems = cluster_problems(poll.health, job_id)
    if poll.polled_since and abs(now() - poll.polled_since) < WARM_UP:
        # Leave the alerts as they are that were already firing before these polls began.
        earlier = alerts.filter(resolved_at=None, fired_at__lt=poll.polled_since)
        kinds = set(earlier.values_list("kind", flat=True))
        alerts = alerts.exclude(kind__in=kinds)
        problems = [problem for problem in problems if problem.kind not in kinds]
    _update(cluster, alerts, problems, is_complete=poll.health.has_quorum)


def _check_backups(cluster: Cluster) -> None:
    checked_at = now()
    scheduled = schedule_state(cluster)
    continuous = backup_state(cluster)
    times = [continuous.restorable_until, scheduled.last.taken_at if scheduled.last else None]
    result = {
        "checked_at": checked_at,
        "restorable_at": max(filter(None, times), default=None),
        "continuous_status": continuous.status,
    }
    BackupCheck.objects.update_or_create(cluster=cluster, defaults=result)
    alerts = cluster.alerts.filter(kind__in=BACKUP_KINDS)
    problems = []
    is_complete = continuous.is_readable or not continuous.setting.is_on
    if continuous.setting.is_on:
        problems += continuous.problems
        if not continuous.is_readable and _is_presumed_lagging(cluster):
            problems.append(LAGGING)
        if not continuous.spans:  # there are no timelines to compare
            alerts = alerts.exclude(kind=NEW_TIMELINE)
    problems += scheduled.problems
    for alert in alerts.filter(resolved_at=None):
        _keep_first_cause(alert, problems, is_complete=is_complete)
    _update(cluster, alerts, one_problem_per_kind(problems), is_complete=is_complete)


def _keep_first_cause(alert: Alert, problems: list[Problem], *, is_complete: bool) -> None:
    """Move the cause with which an alert began to the front of `problems`. If only other causes
    are left, close the alert, so that they get an alert with their own start time."""
    cause = first_cause(alert.title)
    current = [problem for problem in problems if problem.kind == alert.kind]
    if current and all(problem.title != cause for problem in current):
        if is_complete or alert.fired_at is None:
            _close(Alert.objects.filter(pk=alert.pk), f"The cause is now: {current[0].title}.")
        else:
            problems.append(replace(current[0], title=cause, text=""))
    problems.sort(key=lambda problem: problem.title != cause)


def _is_presumed_lagging(cluster: Cluster) -> bool:
    """Whether a backup that can't be read was already overdue, or has been failing for LAG_MAX."""
    is_new = Q(started_at__range=(now() - LAG_MAX, now() + LAG_MAX))
    has_failed_for_long = Q(kind=BACKUP_FAILED) & ~is_new
    is_overdue = Q(kind=BACKUP_OVERDUE, clear_checks=0)
    return cluster.alerts.filter(has_failed_for_long | is_overdue, resolved_at=None).exists()


def _close(alerts: QuerySet[Alert], resolution: str) -> None:
    alerts.filter(fired_at=None).delete()
    alerts.filter(resolved_at=None).update(resolved_at=now(), resolution=resolution)


def _update(
    cluster: Cluster | None,
    alerts: QuerySet[Alert],
    problems: Sequence[Problem],
    *,
    is_complete: bool = True,
) -> None:
    """Record the result of one check. An incomplete check, such as one during an outage, resolves
    nothing: a problem that can't be seen may still exist."""
    for alert in alerts.filter(resolved_at=None).exclude(kind__in=[p.kind for p in problems]):
        if alert.fired_at is None:
            # Keep the pending alert for some more checks. Otherwise a problem that only some checks
            # find, such as a member that keeps crashing, might never fire.
            if alert.clear_checks < PENDING_CHECKS:
                alerts.filter(pk=alert.pk).update(clear_checks=alert.clear_checks + 1)
            else:
                alert.delete()
        elif is_complete or alert.kind == NOT_MONITORED.kind:
            alert.clear_checks += 1
            alert.resolved_at = now() if alert.clear_checks >= CHECKS_MIN else None
            alerts.filter(pk=alert.pk, resolved_at=None).update(
                clear_checks=alert.clear_checks, resolved_at=alert.resolved_at
            )
    for problem in problems:
        if is_complete:
            _close_if_members_changed(alerts, problem)
        _record(cluster, problem)


def _close_if_members_changed(alerts: QuerySet[Alert], problem: Problem) -> None:
    """Close the open alert for `problem` if none of the members that it began with is still
    affected. The caller then creates a new alert for the members that are affected now."""
    alert = alerts.filter(kind=problem.kind, resolved_at=None).first()
    if alert and alert.first_members and set(alert.first_members).isdisjoint(_members(problem)):
        _close(
            alerts.filter(pk=alert.pk), f"The problem now affects {', '.join(_members(problem))}."
        )


def _members(problem: Problem) -> list[str]:
    return [_stored(name) for name in problem.members]


def _stored(text: str, bytes_max: int = 2000) -> str:
    """Prepare text for the database. Members choose their names and error texts, and PostgreSQL
    can't store NUL."""
    return storable(text.replace("\0", "")).encode()[:bytes_max].decode(errors="ignore")


def _path(cluster: Cluster | None, problem: Problem) -> str:
    if cluster is None:
        return reverse("alerts")
    if problem.job_id:
        return reverse("job", args=[cluster.slug, problem.job_id])
    return reverse(problem.page, args=[cluster.slug])


def _record(cluster: Cluster | None, problem: Problem) -> None:
    """Create or update the alert for `problem`. Fire it if enough checks have found the problem."""
    current = {
        "cluster_name": cluster.name if cluster else "",
        "severity": problem.severity,
        "title": _stored(problem.title, 200),
        "text": _stored(problem.text),
        "path": _path(cluster, problem),
        "clear_checks": 0,
    }
    key = f"{cluster.slug if cluster else 'keydeck'}/{problem.kind}/{secrets.token_hex(6)}"
    alert, _ = Alert.objects.get_or_create(
        scope=str(cluster.pk) if cluster else "",
        kind=problem.kind,
        resolved_at=None,
        defaults={**current, "cluster": cluster, "key": key, "first_members": _members(problem)},
    )
    checks = min(alert.checks + 1, problem.checks_min)
    fired_at = alert.fired_at
    if fired_at is None and checks == problem.checks_min:
        fired_at = now()
    Alert.objects.filter(pk=alert.pk).update(**current, checks=checks, fired_at=fired_at)
