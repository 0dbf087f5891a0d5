"""Summarizes a cluster's health as its most serious problem, with a link to a page for fixing
it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.model import Health, Severity

FREE_SPACE = ("Free up space…", "maintenance")
MEMBERS = ("View members", "overview")
LINKS = {
    FindingId.QUORUM: ("", ""),
    FindingId.QUORUM_LOST: ("View recovery steps", "recovery"),
    FindingId.DATA_CORRUPT: ("Compare members", "hashes"),
    FindingId.REVISION_DROPPED: ("View backups", "snapshots"),
    FindingId.AUTH_DISABLED: ("View access", "users"),
    FindingId.DATABASE_FULL: FREE_SPACE,
    FindingId.USER_STOPPED: FREE_SPACE,
    FindingId.NEAR_QUOTA: FREE_SPACE,
    FindingId.FRAGMENTED: FREE_SPACE,
    FindingId.DATABASE_GROWING: FREE_SPACE,
}
"""Maps the ID of a health problem to the link text and URL name of the page for fixing it."""
CONNECTION_PROBLEMS = (
    FindingId.CREDENTIALS_REJECTED,
    FindingId.CERTIFICATE_REJECTED,
    FindingId.ENDPOINTS_DOWN,
    FindingId.OTHER_CLUSTER,
)


@dataclass(frozen=True, slots=True)
class Verdict:
    """A summary of a cluster's health: its most serious problem, if it has any.

    `title` is a short form for menus. `page` is the URL name of the page for fixing the problem,
    and `repair` is the link text."""

    severity: Severity
    title: str
    text: str
    repair: str = ""
    page: str = ""
    is_known: bool = True
    """False until the members have been polled once."""
    finding_id: FindingId | None = None
    member: str = ""
    """The hexadecimal ID of the member that has the problem, if it is about one."""

    @property
    def dot(self) -> str:
        """The CSS class of the status dot in menus."""
        return self.severity.label if self.is_known else "muted"

    @property
    def is_about_connection(self) -> bool:
        """Whether editing the connection may fix the problem."""
        return self.finding_id in CONNECTION_PROBLEMS


def verdict_for(health: Health, seen_seconds: Mapping[int, float | None]) -> Verdict:
    """Summarize a cluster's health as its most serious problem. `seen_seconds` maps each member ID
    to the time since that member last responded."""
    finding = health.findings[0]
    summary = finding.summary
    # Remove the title from the summary, because the title is always shown next to the text.
    # "Title (the reason)." becomes "The reason.", and "Title." becomes empty.
    if summary.startswith(f"{finding.title} ("):
        reason = summary.removeprefix(f"{finding.title} (").removesuffix(").")
        summary = f"{reason[:1].upper()}{reason[1:]}."
    texts = ["" if summary == f"{finding.title}." else summary, finding.advice]
    member_id = finding.members[0].id if finding.members else 0
    silent_seconds = seen_seconds.get(member_id) or 0
    minutes = int(silent_seconds // 60)
    if minutes:
        age = f"{minutes} min" if minutes < 120 else f"{minutes // 60} h"
        texts.insert(1, f"The last response was {age} ago.")
    text = " ".join(filter(None, texts))
    repair, page = LINKS.get(finding.id, MEMBERS)
    member = f"{member_id:x}" if member_id else ""
    return Verdict(
        finding.severity, finding.title, text, repair, page, finding_id=finding.id, member=member
    )
