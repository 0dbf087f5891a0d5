"""Parses the times that people type into the tools and the console, and formats ages.

A time often selects the state to restore, so a text with two plausible meanings is refused.
For example, `17h` could mean 17:00 or 17 hours ago. In all functions, `zone=None` means this
machine's time zone.
"""

from __future__ import annotations

import os
import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo

EXAMPLES = "`2026-03-02 17:03`, `2026-03-02T17:03:00Z`, `yesterday 17:03` or `10 min ago`"
UNIT_SECONDS = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86400),
    **dict.fromkeys(("w", "week", "weeks"), 7 * 86400),
}
MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
UTC_ZONE_NAMES = ("UTC", "GMT", "WET")
"""Valid values of TZ that `_check_machine_zone` would otherwise mistake for unknown zones, because
their offset is zero and their abbreviation equals their name."""
AMBIGUOUS_UNIT = r"\d\s*M(?![A-Za-z])"
LENGTH_MAX = 60
OUT_OF_RANGE = "it isn't between the years 1970 and 2999"
TIME_LIMIT = datetime(3000, 1, 1, tzinfo=UTC)

# Patterns for text in lower case. `re` compiles them on first use, not while kvctl starts.
AMOUNT = r"([0-9]+) ?([a-z]+)"
DAY = rf"today|yesterday|\d{{4}}-\d\d-\d\d|\d\d? (?:{'|'.join(MONTHS)})(?: \d{{4}})?"
CLOCK = r"(\d\d?):(\d\d)(?::(\d\d)(?:[.,](\d+))?)?"
OFFSET = r"[+-](?:0\d|1[0-4])(?::?[0-5]\d)?"
DAY_AND_CLOCK = rf"(?:({DAY})(?:t|,? | at ))?{CLOCK} ?({OFFSET}|[a-z]{{1,5}})?"
FILE_NAME_TIMESTAMP = r"\d{8}t\d{6}z"
CLOCK_OR_DURATION = r"([01]?\d|2[0-4]) ?h( ?[0-5]?\d ?(m|min)( ?\d\d? ?s)?)?"  # such as 17h30m
AMBIGUOUS = {
    r"\d+": "the number has no unit (write Unix seconds as `@1772470980`)",
    r"\d\d?\.\d\d?\.?": "it could be a date or a time of day",
    r"\d\d?([/-]\d\d?|[/.-]\d\d?[/.-]\d*)( .*)?": "the order of day and month is ambiguous",
    r".*\d ?(months?|years?)( ago)?": "months and years differ in length",
    r"(.* )?\d\d?:\d\d-\d\d(:\d\d)?": (
        "it can be a period (from-to); if you mean a UTC offset, put a space before the minus sign"
    ),
    r".*\d ?[ap]m": "it must use the 24-hour clock",
}


class BadTime(ValueError):
    """The text is not a valid time, or is ambiguous. The message says why, and shows accepted
    forms."""


def parse_time(
    text: str, now: datetime, zone: tzinfo | None, *, is_since: bool = False
) -> datetime:
    """Parse `text` and return the time in UTC. `zone` applies if the text names no zone. Raises
    `BadTime` if the text is invalid or ambiguous.

    Set `is_since` if the time is the start of a period. Then `yesterday` means 00:00 on that day,
    and `2h` means two hours ago."""
    try:
        if re.search(AMBIGUOUS_UNIT, text):
            raise ValueError("M can mean minutes or months")
        normalized = " ".join(text.lower().split())
        moment = _parse(normalized, now, zone, is_since).astimezone(UTC)
        if moment.timestamp() >= 0 and moment < TIME_LIMIT:
            return moment
        reason = OUT_OF_RANGE
    except OverflowError:
        reason = OUT_OF_RANGE
    except ValueError as error:  # also those of `datetime`, such as "hour must be in 0..23"
        reason = str(error)
    raise BadTime(f"{text[:LENGTH_MAX]!r} is not a time: {reason}. Accepted forms: {EXAMPLES}")


def format_time(moment: datetime, zone: tzinfo | None) -> str:
    """Format a time so that `parse_time` can read it back. The UTC offset is included only if the
    local time occurs twice, as it does when daylight saving time ends."""
    local = moment.astimezone(zone).replace(microsecond=0)
    is_repeated = len(_occurrences(local.replace(tzinfo=None), zone)) > 1
    if not is_repeated:
        local = local.replace(tzinfo=None)
    return local.isoformat(" ")


def _parse(text: str, now: datetime, zone: tzinfo | None, is_since: bool) -> datetime:
    if len(text) > LENGTH_MAX or not text.isascii():
        raise ValueError("the format isn't recognized")
    for pattern, reason in AMBIGUOUS.items():
        if re.fullmatch(pattern, text):
            raise ValueError(reason)
    if text in ("now", "just now"):
        return now
    if re.fullmatch(r"@\d+", text):
        return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=int(text[1:]))
    if re.fullmatch(FILE_NAME_TIMESTAMP, text):
        return datetime.fromisoformat(text.upper())
    if re.fullmatch(DAY, text):
        if not is_since:
            raise ValueError("a day needs a time of day")
        text += " 00:00"
    if match := re.fullmatch(DAY_AND_CLOCK, text):
        return _day_and_clock(match, now, zone)
    if re.fullmatch(CLOCK_OR_DURATION, text) and not is_since:
        raise ValueError(f"it could be a time of day or `{text} ago`")
    return now.astimezone(UTC) - parse_amount_of_time(text.removesuffix(" ago"))


def parse_amount_of_time(text: str) -> timedelta:
    """Parse lowercase text such as `10 min` or `1h30m`. Raises `ValueError` or `OverflowError`."""
    amounts = re.findall(AMOUNT, text)
    has_unknown_unit = any(unit not in UNIT_SECONDS for _, unit in amounts)
    if has_unknown_unit or not re.fullmatch(rf"({AMOUNT} ?)+", text):
        raise ValueError("the format isn't recognized")
    return timedelta(seconds=sum(int(count) * UNIT_SECONDS[unit] for count, unit in amounts))


def format_age(seconds: float) -> str:
    """Format an age in one unit, rounded down: `42 s`, `90 min`, `5 h` or `3 days`. Hours and days
    start at 2, because `1 h` could stand for almost twice as much."""
    if seconds < 60:
        return f"{int(seconds)} s"
    if seconds < 2 * 3600:
        return f"{int(seconds // 60)} min"
    if seconds < 2 * 86400:
        return f"{int(seconds // 3600)} h"
    return f"{int(seconds // 86400)} days"


def _day_and_clock(match: re.Match[str], now: datetime, zone: tzinfo | None) -> datetime:
    day_text, hour, minute, second, fraction, zone_text = match.groups("")
    microsecond = int(fraction[:6].ljust(6, "0"))
    clock = time(int(hour), int(minute), int(second or 0), microsecond)
    day = _day(day_text, now.astimezone(zone).date())
    if not 1969 <= day.year <= TIME_LIMIT.year:
        raise ValueError(OUT_OF_RANGE)
    if fixed_zone := _fixed_zone(zone_text):
        if day != _day(day_text, now.astimezone(fixed_zone).date()):
            raise ValueError(
                "today's date in the given time zone differs from your date; add a full date"
            )
        moment = datetime.combine(day, clock, fixed_zone)
    else:
        moment = _local_time(datetime.combine(day, clock), zone, zone_text.upper())
    # Refuse a time later today instead of assuming yesterday. That guess would turn a typo or a
    # wrong zone into an error of a whole day.
    if not day_text and moment.timestamp() > now.timestamp():
        raise ValueError("today, that time hasn't come yet; add a date or `yesterday`")
    return moment


def _day(text: str, today: date) -> date:
    if text in ("", "today"):
        return today
    if text == "yesterday":
        return today - timedelta(days=1)
    if "-" in text:
        return date.fromisoformat(text)
    day_text, month_name, *year = text.split()
    month = MONTHS.index(month_name) + 1
    day = int(day_text)
    if year:
        return date(int(year[0]), month, day)
    if (month, day) > (today.month, today.day):
        return date(today.year - 1, month, day)
    return date(today.year, month, day)


def _fixed_zone(text: str) -> tzinfo | None:
    if text in ("z", "utc"):
        return UTC
    if not re.fullmatch(OFFSET, text):
        return None
    offset = timedelta(hours=int(text[1:3]), minutes=int(text[3:].lstrip(":") or 0))
    return timezone(-offset if text[0] == "-" else offset)


def _local_time(naive: datetime, zone: tzinfo | None, abbreviation: str) -> datetime:
    """Interpret a time in `zone`. Raises `ValueError` if it is ambiguous or invalid there.

    Abbreviations aren't unique: CST is used in Chicago, Havana and Shanghai. Only the abbreviation
    that `zone` has at that time is accepted, because the console prints it."""
    moments = _occurrences(naive, zone)
    if not moments:
        raise ValueError(
            "the clocks skipped it in your zone, as when daylight saving time begins; "
            "add a UTC offset such as +01:00"
        )
    if zone is None:
        _check_machine_zone(moments[0])
    moments = [
        moment for moment in moments if abbreviation in ("", (moment.tzname() or "").upper())
    ]
    if not moments:
        raise ValueError(
            f"{abbreviation} isn't your zone at that time, and could mean several other zones; "
            "write UTC or an offset such as +01:00"
        )
    if len(moments) > 1:
        choices = " or ".join(f"`{moment.isoformat(' ')}`" for moment in moments)
        raise ValueError(f"it occurs twice in your zone; add a UTC offset: {choices}")
    return moments[0]


def _check_machine_zone(local: datetime) -> None:
    """Raise `ValueError` if TZ names a zone that this machine doesn't know.

    The C library treats an unknown zone as UTC. It names the zone after the first word of TZ, such
    as "Europe", if that word has three letters or more."""
    name = os.environ.get("TZ", "")
    if not re.fullmatch(r":?[A-Za-z_/ -]+|[+-][0-9:]+", name) or local.utcoffset():
        return
    fallback_names = ("", *re.findall(r"^:?([A-Za-z]+)", name))
    if local.tzname() in fallback_names and name.lstrip(":") not in UTC_ZONE_NAMES:
        raise ValueError(f"this machine doesn't know the zone TZ={name}; add a UTC offset")


def _occurrences(naive: datetime, zone: tzinfo | None) -> list[datetime]:
    """Return the times at which clocks in `zone` show `naive`. Around a change to or from daylight
    saving time, there can be no such time, or two."""
    whole = naive.replace(microsecond=0)  # floats would round the fraction
    seconds = {whole.replace(tzinfo=zone, fold=fold).timestamp() for fold in (0, 1)}
    moments = [datetime.fromtimestamp(second, UTC).astimezone(zone) for second in sorted(seconds)]
    return [
        moment.replace(microsecond=naive.microsecond)
        for moment in moments
        if moment.replace(tzinfo=None) == whole
    ]
