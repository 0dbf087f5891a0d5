"""Decides which problems of a cluster, its backups or the console raise an alert.

The console checks for problems periodically, and sends a message when an alert fires. `retry_delay`
says when to try again if the message couldn't be sent."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import timedelta

from console.domain.cluster.verdict import LINKS, MEMBERS
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.model import Finding, Health, Severity

CHECKS_MIN = 3
"""By default, an alert fires after this many checks have found its problem. It is resolved after
this many checks in a row haven't found the problem."""
PLANNED_CHECKS_MIN = 60
"""Planned work raises an alert only if it lasts for this many checks, which take ten minutes."""
BACKUP_GRACE = timedelta(minutes=30)
LAG_MAX = timedelta(minutes=5)
"""How far a continuous backup may be behind."""
RETRY_SECONDS_MIN = 5
RETRY_SECONDS_MAX = 300

BACKUP_FAILED = "backup-failed"
BACKUP_OVERDUE = "backup-overdue"
NEW_TIMELINE = "new-timeline"
BACKUP_KINDS = {
    BACKUP_FAILED: "Backup failed",
    BACKUP_OVERDUE: "Backup overdue",
    NEW_TIMELINE: "New timeline",
}
"""The kinds of alerts about backups, and how their titles begin."""
PART_OF_OUTAGE = (
    FindingId.MEMBER_DOWN,
    FindingId.MEMBER_UNKNOWN,
    FindingId.MEMBER_UNREACHABLE,
    FindingId.ELECTION,
)
"""Findings that raise no separate alert while there is an alert about the quorum."""
NEVER_FIRE = (FindingId.SLOW_FSYNC, FindingId.SLOW_COMMIT, FindingId.SLOW_NETWORK)
"""Latencies raise no alert, because many working clusters exceed etcd's recommendations."""
FIRE_AT_ONCE = (FindingId.DATABASE_FULL, FindingId.LEADER_CHANGES)
"""Findings that need no confirmation by further checks. Keydeck may clear a NOSPACE alarm before
the next check, and leader changes have already been counted over many samples."""


@dataclass(frozen=True, slots=True)
class Problem:
    """A condition that can raise an alert. `page` is the URL name of the page for fixing it. The
    alert fires after `checks_min` checks have found the problem."""

    kind: str
    severity: Severity
    title: str
    text: str
    page: str = ""
    checks_min: int = CHECKS_MIN
    members: tuple[str, ...] = ()
    """The names of the members that have the problem; empty if it is the whole cluster's."""
    job_id: int = 0
    """The job that causes the problem. The alert then links to that job instead of `page`."""


NOT_MONITORED = Problem(
    "not-monitored",
    Severity.WARN,
    "Not monitored",
    "The console can't check this cluster. Test its connection settings.",
    "overview",
    checks_min=12,
)
STORED_USER_REJECTED = Problem(
    "credentials-rejected",
    Severity.WARN,
    "Not monitored",
    "The cluster rejects the etcd user that is saved in this connection, so charts, alerts and "
    "backups don't work. Edit the connection.",
)


def cluster_problems(health: Health, defragmenting_job_id: int = 0) -> list[Problem]:
    """Return one problem for each kind of finding in the diagnosis. `defragmenting_job_id` is the
    job that is defragmenting a member, if there is one."""
    problems = []
    for kind in dict.fromkeys(finding.id for finding in health.problems):
        is_outage = health.quorum_finding.severity is Severity.DANGER
        if kind in NEVER_FIRE or (is_outage and kind in PART_OF_OUTAGE):
            continue
        findings = [finding for finding in health.problems if finding.id == kind]
        worst = findings[0]
        text = " ".join([*(finding.summary for finding in findings), worst.advice]).strip()
        _, page = LINKS.get(kind, MEMBERS)
        checks_min = _checks_min(worst, health)
        members = tuple(
            dict.fromkeys(member.label for finding in findings for member in finding.members)
        )
        job_id = defragmenting_job_id if kind is FindingId.MEMBER_DEFRAGMENTING else 0
        problems.append(
            Problem(
                kind.value, worst.severity, worst.title, text, page, checks_min, members, job_id
            )
        )
    return problems


def _checks_min(finding: Finding, health: Health) -> int:
    if finding.id in FIRE_AT_ONCE:
        return 1
    is_learner_joining = finding.id is FindingId.MEMBER_NOT_STARTED and all(
        member.is_learner for member in finding.members
    )
    is_planned = is_learner_joining or finding.id is FindingId.MEMBER_DEFRAGMENTING
    # Without a quorum, clients get no answers, whatever the reason is.
    return PLANNED_CHECKS_MIN if is_planned and health.has_quorum else CHECKS_MIN


def backup_failure(cause: str, text: str, checks_min: int = 1) -> Problem:
    return Problem(BACKUP_FAILED, Severity.WARN, cause, text, "snapshots", checks_min)


def backup_delay(cause: str, text: str) -> Problem:
    return Problem(BACKUP_OVERDUE, Severity.DANGER, cause, text, "snapshots")


DIRECTORY_MISSING = backup_failure(
    "snapshot directory missing", "The snapshot directory is missing, so nothing is backed up."
)


def one_problem_per_kind(problems: Sequence[Problem]) -> list[Problem]:
    """Combine the problems of a cluster's backups, because a kind has only one open alert. The
    title names all causes, so a new cause changes the title, which sends a new message."""
    combined = []
    for kind, heading in BACKUP_KINDS.items():
        if causes := [problem for problem in dict.fromkeys(problems) if problem.kind == kind]:
            title = f"{heading}: {', '.join(cause.title for cause in causes)}"
            text = " ".join(cause.text for cause in causes if cause.text)
            earliest = min(causes, key=lambda cause: cause.checks_min)
            combined.append(replace(earliest, title=title, text=text))
    return combined


def first_cause(title: str) -> str:
    """Return the first cause in a title of `one_problem_per_kind`."""
    return title.partition(": ")[2].partition(", ")[0]


def stall_problems(tasks: Sequence[str]) -> list[Problem]:
    if not tasks:
        return []
    text = (
        f"These console tasks have stopped or keep failing: {', '.join(tasks)}. "
        "Backups, charts or alerts may be missing. Check the console's log."
    )
    return [Problem("console-stalled", Severity.DANGER, "Background work stalled", text)]


def retry_delay(attempts: int) -> timedelta:
    """Return how long to wait before sending an alert's message again. The delay doubles with each
    failed attempt, up to RETRY_SECONDS_MAX."""
    doublings = min(attempts - 1, 16)
    return timedelta(seconds=min(RETRY_SECONDS_MAX, RETRY_SECONDS_MIN << doublings))
