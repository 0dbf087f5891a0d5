"""Summarizes a cluster's health as its most serious problem, with a link to a page for fixing
it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from kvserver.admin.health.model import Health, Severity

FREE_SPACE = ("Free up space…", "maintenance")
MEMBERS = ("View members", "overview")
LINKS = {
    "quorum": ("", ""),
    "quorum-lost": ("View recovery steps", "recovery"),
    "data-corrupt": ("Compare members", "hashes"),
    "revision-dropped": ("View backups", "snapshots"),
    "auth-disabled": ("View access", "users"),
    "database-full": FREE_SPACE,
    "near-quota": FREE_SPACE,
    "fragmented": FREE_SPACE,
    "database-growing": FREE_SPACE,
}
"""Maps the ID of a health problem to the link text and URL name of the page for fixing it."""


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
    finding_id: str = ""
    member: str = ""
    """The hexadecimal ID of the member that has the problem, if it is about one."""

    @property
    def dot(self) -> str:
        """The CSS class of the status dot in menus."""
        return self.severity.label if self.is_known else "muted"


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
