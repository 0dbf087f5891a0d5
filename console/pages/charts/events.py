"""Finds the events that are marked on the charts: outages, maintenance and leader changes.

The period that a chart shows (`span`) is divided into time slots of equal length. A sample holds
the measurements of one member in one slot."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from django.db.models import Q, QuerySet

from console.domain.charts.series import SlotSample, TimeSpan, runs
from console.domain.values.decoders import arrows_in_order
from console.models import Alert, AuditRow, Cluster, LeaderChange, Sample
from kvserver.admin.health.finding_ids import FindingId

EVENTS_MAX = 60
"""The maximum number of events of each kind. The newest events are kept."""
MAINTENANCE_FILTER = (
    Q(action__in=("compact", "disarm alarm", "move leader")) | Q(action__contains=" member")
) & Q(outcome__in=(AuditRow.Outcome.DONE, AuditRow.Outcome.SENT))


@dataclass(frozen=True, slots=True)
class Event:
    """A moment or a period that is marked on the charts. `first` and `until` are Unix times.
    Periods come from samples, and are only as exact as the interval between them.

    `kind` is "danger" or "warn" for a problem, "info" for maintenance, "leader" for a leader
    change, and "gap" for a period without samples. The kind "omitted" is only for the list of
    events: it stands for the older events of a kind that has too many."""

    first: int
    until: int
    kind: str
    name: str
    detail: str = ""

    @property
    def is_problem(self) -> bool:
        return self.kind in {"danger", "warn"}

    @property
    def seconds(self) -> int:
        return self.until - self.first


def alert_events(cluster: Cluster, first: int, until: int) -> list[Event]:
    """The alerts that fired at any time between two Unix times. Each is marked as a moment, because
    an alert resolves some time after its problem has ended."""
    alerts = cluster.alerts.filter(fired_at__isnull=False, started_at__lte=_time(until + 1))
    alerts = alerts.exclude(resolved_at__lt=_time(first)).order_by("-started_at")
    events = []
    for alert in alerts[: EVENTS_MAX + 1]:
        second = int(alert.started_at.timestamp())
        events.append(Event(second, second, _alert_kind(alert), _alert_label(alert), "alert"))
    return _newest(events, "alerts")


def outage_events(rows: QuerySet[Sample], samples: Sequence[SlotSample]) -> list[Event]:
    """Return the periods in which a member didn't respond, except planned absences.

    The times come from the stored samples (`rows`), because a slot can be hours long."""
    names = {sample.member: sample.name for sample in samples if sample.is_up}
    missed = defaultdict(list)
    failed_rows = rows.filter(is_up=False, is_planned_absence=False, member__in=names)
    for member, second, seconds in failed_rows.values_list("member", "second", "grain_seconds"):
        missed[member].append((second, seconds))
    outages = [
        Event(first, until, "warn", f"No response from {names[member]}")
        for member, periods in missed.items()
        for first, until in runs(periods)
    ]
    return _newest(outages, "outages")


def gap_events(samples: Sequence[SlotSample], span: TimeSpan) -> list[Event]:
    """Return the periods without samples."""
    missing = set(span.slots[1:-1]) - {sample.second for sample in samples}
    periods = runs((second, span.slot_seconds) for second in missing)
    gaps = [Event(*period, "gap", "Not measured") for period in periods]
    return _newest(gaps, "periods without samples")


def change_events(cluster: Cluster, span: TimeSpan) -> list[Event]:
    """The maintenance that was done through the console, and the leader changes."""
    period = _time(span.first), _time(span.until)
    rows = AuditRow.objects.filter(MAINTENANCE_FILTER, cluster=cluster, at__range=period)
    changes = LeaderChange.objects.filter(cluster=cluster, second__range=(span.first, span.until))
    actions = []
    for group in _grouped_by_defragmentation(rows):
        first = min(group, key=lambda row: row.at)
        name = _action_label(first) if len(group) == 1 else f"Defragment {len(group)} members"
        second = int(first.at.timestamp())
        actions.append(Event(second, second, "info", name, first.account_name))
    elections = []
    for change in changes.exclude(before="").order_by("-second")[: EVENTS_MAX + 1]:
        name = arrows_in_order(f"Leader {change.before} → {change.after}")
        if change.before == change.after:
            name = f"Leader {change.after} re-elected"
        elections.append(Event(change.second, change.second, "leader", name, f"term {change.term}"))
    return _newest(actions, "maintenance actions") + _newest(elections, "leader changes")


def _newest(events: list[Event], plural: str) -> list[Event]:
    """Keep the newest EVENTS_MAX events, and replace the others with an event that says so."""
    events = sorted(events, key=lambda event: -event.first)
    if len(events) <= EVENTS_MAX:
        return events
    second = events[EVENTS_MAX].first
    omitted = Event(second, second, "omitted", f"Earlier {plural} aren't shown")
    return [*events[:EVENTS_MAX], omitted]


def _grouped_by_defragmentation(rows: Iterable[AuditRow]) -> list[list[AuditRow]]:
    """Put the defragmentations of one job into one group, and each other row into its own."""
    groups: dict[object, list[AuditRow]] = {}
    for row in rows:
        job = re.search(r"job \d+$", row.detail) if row.action == "defragment member" else None
        groups.setdefault(job[0] if job else row.pk, []).append(row)
    return list(groups.values())


def _alert_kind(alert: Alert) -> str:
    if alert.kind == FindingId.MEMBER_DEFRAGMENTING:
        return "info"
    return "danger" if alert.severity == Alert.Severity.CRITICAL else "warn"


def _alert_label(alert: Alert) -> str:
    """Return the title, followed by the alert's members unless it already names one of them. Until
    a member has responded, it is known only by its URL, which is too long for a label."""
    title = re.sub(r"\w+://", "", alert.title)
    members = [name for name in alert.first_members if "://" not in name]
    is_named = any(re.search(rf"(?<!\w){re.escape(name)}(?!\w)", title) for name in members)
    if is_named or not members:
        return title
    return f"{title}: {', '.join(members)}"


def _action_label(row: AuditRow) -> str:
    """Return a short name for an action, such as "Add learner m4". The audit log also has the
    member's URLs or ID."""
    verb = row.action.replace(" member as", "").removesuffix(" member")
    words = [word for word in row.target.split() if "://" not in word]
    if row.target and not words:
        words = [row.target.rpartition("://")[2]]  # the address of a new member without a name
    elif verb in ("promote", "remove"):
        words = words[:-1]  # the member's name is followed by its ID
    return arrows_in_order(" ".join([verb.capitalize(), *words]))


def _time(second: int) -> datetime:
    return datetime.fromtimestamp(second, UTC)
