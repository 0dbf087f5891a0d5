"""Lets users enter a time, such as "10 min ago", wherever a page asks for a revision."""

from __future__ import annotations

import re
from datetime import datetime

from django.utils.timezone import get_current_timezone, now

from console.cluster_api import ClusterError, Reader
from console.domain.keys.view_options import NUMBER
from console.domain.paging import EVERYTHING
from console.monitoring.time_lookup import (
    END_OF_SECOND,
    RevisionAtTime,
    revision_at_time,
)
from console.web.key_urls import InvalidInput
from kvserver.platform.times import DAY, BadTime, parse_time

WHOLE_SECOND = re.compile(r"\d:\d\d:\d\d(?![.,]\d)")


def time_of(text: str, at: datetime | None = None, *, is_since: bool = False) -> datetime | None:
    """Parse `text` as a time in the user's time zone. Returns None if the text is empty or a
    revision number, and raises InvalidInput if it isn't a valid time.

    Relative times count from `at`, or from now. A whole second or a day means its end, so that a
    time copied from a change includes that change. Set `is_since` if the time starts a period: they
    then mean their start, and `2h` means two hours ago."""
    if not text.strip() or NUMBER.fullmatch(text.strip()):
        return None
    at = at or now()
    zone = get_current_timezone()
    is_day = bool(re.fullmatch(DAY, " ".join(text.lower().split())))
    try:
        start = parse_time(text, at, zone, is_since=is_since or is_day)
        if is_since or start >= at or not (is_day or WHOLE_SECOND.search(text)):
            return start
        last_second = parse_time(f"{text} 23:59:59", at, zone) if is_day else start
        return min(last_second.replace(microsecond=END_OF_SECOND), at)
    except BadTime as error:
        raise InvalidInput(re.sub("`(.*?)`", r"“\1”", f"{error}.")) from None


def look_up(reader: Reader, text: str) -> RevisionAtTime | None:
    """Find the revision that was current at the time in `text`, such as "10 min ago".

    Returns None if the text is empty or a number. Raises InvalidInput if it isn't a valid time, and
    NoRevisionAtTime if no revision is known for that time."""
    current_time = now()
    requested_time = time_of(text, current_time)
    if requested_time is None:
        return None
    health = reader.health()
    try:
        newest, compacted = reader.retained(EVERYTHING)
    except ClusterError:
        newest = compacted = 0  # the page itself reports what it can't read
    return revision_at_time(
        reader.cluster, health, requested_time, current_time, newest=newest, compacted=compacted
    )
