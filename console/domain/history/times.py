"""Times as people type them: `2026-11-29 18:20`, `18:20`, `yesterday 18:20`, `10 min ago`."""

from __future__ import annotations

import re
from datetime import UTC, datetime, time, timedelta

from console.domain.durations import UNITS

AGO = re.compile(r"(\d{1,5}) ?(s|secs?|seconds?|m|mins?|minutes?|h|hours?|d|days?) ago", re.ASCII)
CLOCK = re.compile(r"(today |yesterday )?(\d\d?):(\d\d)(?::(\d\d))?", re.ASCII)
DATE = re.compile(r"(19[7-9]|2\d\d)\d-\d\d-\d\d", re.ASCII)


def parse_time(text: str, now: datetime) -> datetime | None:
    """Parse a time, by default in the zone of `now`. A clock time without a day is its most recent
    occurrence. Returns None if the text isn't a time."""
    text = " ".join(text.lower().split())
    try:
        if ago := AGO.fullmatch(text):
            return now.astimezone(UTC) - timedelta(seconds=int(ago[1]) * UNITS[ago[2][0]])
        if clock := CLOCK.fullmatch(text):
            day, hour, minute, second = clock.groups()
            at = datetime.combine(now, time(int(hour), int(minute), int(second or 0)), now.tzinfo)
            is_yesterday = day == "yesterday " or (not day and at > now)
            return at - timedelta(days=is_yesterday)
        if DATE.match(text):
            at = datetime.fromisoformat(text.upper().replace(" UTC", "Z"))
            return at if at.tzinfo else at.replace(tzinfo=now.tzinfo)
    except ValueError:
        pass  # for example 25:00
    return None
