"""One sentence about a cluster, and the page that helps. Without Django."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from console.domain.cluster.health import Health, Level, Row

CERTIFICATE_DAYS_MIN = 21
"""A certificate that expires sooner is a problem."""

NUMBERS = ("No", "One", "Two", "Three", "Four", "Five")


@dataclass(frozen=True, slots=True)
class Verdict:
    """`title` is the short form for menus. `page` is the URL name of the page that helps, `repair`
    the text of the link to it, and `member` the hexadecimal id of the member that it is about."""

    level: Level
    title: str
    text: str
    repair: str = ""
    page: str = ""
    member: str = ""
    is_known: bool = True
    """False until the members have been asked once."""

    @property
    def dot(self) -> str:
        """The class of the mark in menus."""
        return self.level.label if self.is_known else "muted"


def judge(
    health: Health,
    seen_seconds: Mapping[int, float | None] | None = None,
    certificate: tuple[str, datetime, int] | None = None,
) -> Verdict:
    """The most serious problem. `seen_seconds`: how long ago each member last answered;
    `certificate`: address, end and remaining days of the certificate that expires first."""
    return (
        _no_quorum(health, seen_seconds or {})
        or _alarm(health)
        or _member_down(health, seen_seconds or {})
        or _certificate(certificate)
        or _lesser(health)
        or Verdict(Level.OK, "Healthy", _tolerance(health))
    )


def _no_quorum(health: Health, seen_seconds: Mapping[int, float | None]) -> Verdict | None:
    silent = [row for row in health.rows if _is_silent(row) and not row.member.is_learner]
    missing = health.quorum - (health.voters - len(silent))
    if missing > 0:
        back = "they are back" if len(silent) == missing else f"{missing} of them are back"
        if missing == 1:
            back = "it is back" if len(silent) == 1 else "one of them is back"
        text = f"{_stopped(silent, seen_seconds)} Writes fail until {back}."
        return Verdict(Level.DANGER, "No quorum", text, "View recovery steps", "recovery")
    if health.leader is None:
        text = "The members are electing one. Writes fail until then."
        return Verdict(Level.DANGER, "No leader", text, "View members", "members")
    return None


def _is_silent(row: Row) -> bool:
    return row.member.status is None


def _stopped(rows: Sequence[Row], seen_seconds: Mapping[int, float | None]) -> str:
    names = listed([row.member.label for row in rows])
    ages = [seen_seconds.get(row.member.id) for row in rows]
    known = [age for age in ages if age is not None]
    if not known or len(known) < len(ages):
        return f"{names} {'does' if len(rows) == 1 else 'do'} not respond."
    minutes = int(max(known) // 60)
    since = f"{minutes} min ago" if 0 < minutes < 120 else "just now"
    return f"{names} stopped responding {f'{minutes // 60} h ago' if minutes >= 120 else since}."


def listed(names: Sequence[str]) -> str:
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)


def _alarm(health: Health) -> Verdict | None:
    kinds = {alarm.kind for alarm in health.alarms}
    if "CORRUPT" in kinds:
        text = (
            "The members' data differs. Writes are rejected until the damaged member is replaced."
        )
        return Verdict(Level.DANGER, "Data corrupt", text, "Compare members", "hashes")
    if "NOSPACE" in kinds:
        text = "New values are rejected. Reads and deletes still work."
        return Verdict(Level.DANGER, "Database full", text, "Free up space…", "free_space")
    return None


def _member_down(health: Health, seen_seconds: Mapping[int, float | None]) -> Verdict | None:
    silent = [row for row in health.rows if _is_silent(row) and row.state != "not started"]
    if silent:
        text = f"{_stopped(silent, seen_seconds)} {_tolerance(health)}"
        first = silent[0].member
        title = f"{first.label} is down" if len(silent) == 1 else f"{len(silent)} members are down"
        repair = f"Replace {first.label}…"
        return Verdict(Level.WARN, title, text, repair, "replace_member", first.hex_id)
    for row in health.rows:
        if row.state == "not started":
            text = f"{row.member.label} was added but never started. {_tolerance(health)}"
            return Verdict(Level.WARN, "Member not started", text, "View members", "members")
    return None


def _certificate(found: tuple[str, datetime, int] | None) -> Verdict | None:
    if found is None or found[2] >= CERTIFICATE_DAYS_MIN:
        return None
    address, end, days = found
    if days < 0:
        text = f"The certificate of {address} expired on {end:%-d %B}. Clients can't connect to it."
        return Verdict(Level.DANGER, "Certificate expired", text, "View members", "members")
    when = "today" if days == 0 else f"in {days} day{'s' * (days != 1)}"
    text = f"Renew the certificate of {address} before {end:%-d %B}, or clients will be refused."
    return Verdict(Level.WARN, f"Certificate expires {when}", text, "View members", "members")


def _lesser(health: Health) -> Verdict | None:
    for row in health.rows:
        if row.state == "near quota":
            text = f"{row.member.label}: {', '.join(row.notes)}. Writes are rejected at 100 %."
            return Verdict(Level.WARN, "Database almost full", text, "Free up space…", "free_space")
    for row in health.rows:
        if row.level is not Level.OK:
            said = ", ".join(row.notes) or row.state
            title = f"{row.member.label}: {row.state}"
            return Verdict(Level.WARN, title, f"{said}.", "View members", "members")
    return None


def _tolerance(health: Health) -> str:
    """How many more members may fail without a loss of the quorum."""
    some_failed = health.survives < health.voters - health.quorum
    count = max(health.survives, 0)
    if count == 0 and health.voters == 1:
        return "Writes stop if its only member fails."
    if count == 0:
        return f"Writes stop if {'another' if some_failed else 'a'} member fails."
    number = NUMBERS[count] if count < len(NUMBERS) else str(count)
    more = " more" if some_failed else ""
    return f"{number}{more} member{'s' * (count > 1)} can fail without affecting writes."
