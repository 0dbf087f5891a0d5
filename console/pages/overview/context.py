"""Builds the template context of a cluster's overview page."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any
from zlib import crc32

from django.urls import reverse

from console.cluster_api.member_metrics import member_metrics
from console.domain.roles import Role
from console.models import Account, Alert, Cluster
from console.monitoring.sampler import Poll
from console.monitoring.summary import verdict_of
from console.web.visibility import may_open, sees_all_results
from kvserver.admin.health.facts import Server
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.latency_checks import SLOW_WRITE_FINDINGS
from kvserver.admin.health.model import Finding, MemberHealth, State

INCIDENTS_SHOWN = 5


@dataclass(frozen=True, slots=True)
class MemberRow:
    """A row of the member table.

    `shown` is the status to display: the member's current status or, if the member is unreachable,
    its last known status. It is None if there is neither."""

    row: MemberHealth
    shown: Any
    seen_seconds: float | None
    """The time since the member last responded; None if it hasn't since the console started."""
    is_defragmenting: bool
    """Whether a job of the console is defragmenting the member."""
    problems: list[Finding]

    @property
    def slow_part(self) -> str:
        """What is slow at the member: "writes", "peer links", or "" if neither is."""
        problem_ids = {finding.id for finding in self.problems}
        if problem_ids & SLOW_WRITE_FINDINGS:
            return "writes"
        return "peer links" if FindingId.SLOW_NETWORK in problem_ids else ""

    @property
    def fsync_seconds(self) -> float | None:
        return member_metrics.of(self.row.member).latest_seconds("fsync")

    @property
    def level(self) -> str:
        """The CSS class of the member's state."""
        if self.slow_part and self.row.state is State.HEALTHY:
            return "warn"
        return "muted" if self.row.is_behind_tunnel else self.row.severity.label

    @property
    def is_stale(self) -> bool:
        """Whether the row shows an old status, because the member doesn't respond."""
        return self.row.member.status is None and self.shown is not None

    @property
    def element_id(self) -> str:
        member = self.row.member
        return f"member-{member.hex_id or crc32(' '.join(member.endpoints).encode())}"

    @property
    def in_use_percent(self) -> float:
        return _percent(self.shown.db_in_use_bytes, self._full_bar_bytes) if self.shown else 0

    @property
    def size_percent(self) -> float:
        return _percent(self.shown.db_size_bytes, self._full_bar_bytes) if self.shown else 0

    @property
    def _full_bar_bytes(self) -> int:
        """The size at which the database's bar is full: the quota or, if unknown, the file size."""
        return self.shown.db_quota_bytes or self.shown.db_size_bytes


def _percent(part: int, total: int) -> float:
    return round(min(100.0, 100 * part / total), 1) if total > 0 else 0


def live_context(cluster: Cluster, account: Account, poll: Poll) -> dict[str, Any]:
    """Return the context for the parts of the overview that are updated after each poll."""
    health = poll.health
    rows = [member_row(row, poll) for row in health.rows]
    current_statuses = [row.shown for row in rows if row.shown and not row.is_stale]
    verdict = verdict_of(cluster, poll)
    return {
        **account_context(cluster, account),
        "health": health,
        "verdict": verdict,
        "may_repair": bool(verdict.page) and may_open(cluster, account, verdict.page),
        "rows": rows,
        "largest": max(current_statuses, key=lambda status: status.db_size_bytes, default=None),
        "taken_at": poll.taken_at,
        "can_list_clients": Server.KEYDECK in poll.servers(),
        "is_tunnel": any(row.is_behind_tunnel for row in health.rows),
        "job_url": defragmentation_url(cluster, account, poll),
        "endpoints_to_add": poll.endpoints_to_add,
    }


def account_context(cluster: Cluster, account: Account) -> dict[str, Any]:
    """Return the part of the overview's context that needs no response from the members."""
    role = account.role_on(cluster)
    fired = Alert.objects.filter(cluster=cluster).exclude(fired_at=None)
    resolved = fired.exclude(resolved_at=None).order_by("-resolved_at")
    is_operator = role is not None and role >= Role.OPERATOR
    return {
        "cluster": cluster,
        "is_admin": account.is_admin,
        "is_operator": is_operator,
        "may_act": is_operator and not cluster.is_read_only,
        "incidents": [
            *fired.filter(resolved_at=None).order_by("-severity", "-pk"),
            *resolved[:INCIDENTS_SHOWN],
        ],
        "older_incidents": resolved[INCIDENTS_SHOWN:].count(),
        "firing_count": Alert.objects.visible_to(account).firing().count(),
    }


def member_row(row: MemberHealth, poll: Poll) -> MemberRow:
    last = poll.last_status.get(row.member.id)
    shown = row.member.status or (last.status if last else None)
    problems = [problem for problem in poll.health.problems if problem.is_about(row.member)]
    is_defragmenting = bool(poll.defragmentation and poll.defragmentation.target.is_of(row.member))
    seen_seconds = poll.seen_seconds.get(row.member.id)
    return MemberRow(row, shown, seen_seconds, is_defragmenting and row.is_running, problems)


def defragmentation_url(cluster: Cluster, account: Account, poll: Poll) -> str:
    """Return the URL of the job that is defragmenting a member, or "" if there is no such job or
    the account may not be allowed to open it."""
    step = poll.defragmentation
    role = account.role_on(cluster)
    if step is None or role is None or role < Role.OPERATOR:
        return ""
    if step.account_id != account.pk and not sees_all_results(cluster, account):
        return ""
    return reverse("job", args=[cluster.slug, step.job_id])
