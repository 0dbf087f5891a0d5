"""Typed times have exactly one meaning, and printed times can be pasted back."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.backup import time_text
from kvserver.platform.times import EXAMPLES, BadTime, format_age, format_time, parse_time

pytestmark = pytest.mark.integration

BERLIN = "Europe/Berlin"
NOW = datetime(2026, 10, 25, 11, tzinfo=UTC)
"""12:00 in Berlin, where the clocks went back from 03:00 to 02:00 that night."""
POSIX_ZONES = {
    BERLIN: "CET-1CEST,M3.5.0,M10.5.0/3",
    "America/Chicago": "CST6CDT,M3.2.0,M11.1.0",
    "Australia/Lord_Howe": "<+1030>-10:30<+11>-11,M10.1.0,M4.1.0",
}
"""Rules for `TZ` that work without the system's zone files."""

CASES = {
    # text: the time in UTC, or a part of the reason for the refusal
    "2026-03-02T17:03:00Z": "2026-03-02 17:03:00",
    "2026-03-02t17:03:00.123456789-08:00": "2026-03-03 01:03:00.123456",
    "2026-03-02 17:03:00,5": "2026-03-02 16:03:00.500000",
    "2026-03-02 at 17:03 UTC": "2026-03-02 17:03:00",
    "2026-03-02 17:03 +0545": "2026-03-02 11:18:00",
    "2026-03-02 17:03 -03": "2026-03-02 20:03:00",
    "20260302T170300Z": "2026-03-02 17:03:00",
    "@1772470980": "2026-03-02 17:03:00",
    "2026-07-01 12:00": "2026-07-01 10:00:00",
    "2 Mar 2025, 17:03 CET": "2025-03-02 16:03:00",
    "3 Oct 18:20": "2026-10-03 16:20:00",
    "3 Nov 18:20": "2025-11-03 17:20:00",
    "9:05": "2026-10-25 08:05:00",
    "10:30 UTC": "2026-10-25 10:30:00",
    " Yesterday  9:05": "2026-10-24 07:05:00",
    "02:30 CEST": "2026-10-25 00:30:00",
    "02:30 CET": "2026-10-25 01:30:00",
    "now": "2026-10-25 11:00:00",
    "5m": "2026-10-25 10:55:00",
    "12 hours ago": "2026-10-24 23:00:00",
    "1 week ago": "2026-10-18 11:00:00",
    "2\N{NO-BREAK SPACE}h 05\N{NO-BREAK SPACE}min ago": "2026-10-25 08:55:00",
    "03/04/2026": "order of day and month",
    "03.04.2026 17:03": "order of day and month",
    "17.03": "a date or a time of day",
    "17h": "a time of day or `17h ago`",
    "1703": "has no unit",
    "yesterday": "needs a time of day",
    "yesterday 9:00-10": "can be a period",
    "2026-03-02": "needs a time of day",
    "12:01": "hasn't come yet",
    "5:00 pm": "24-hour clock",
    "17h30m20s": "a time of day",
    "4h5m": "a time of day",
    "2026-03-02T17:00-18:00": "the format isn't recognized",
    "6M ago": "minutes or months",
    "17h30m": "a time of day or `17h30m ago`",
    "2026-03-02T17:03-05:00": "2026-03-02 22:03:00",
    "10:00-11:00": "a period",
    "1 month ago": "differ in length",
    "2026-10-25 02:30": "`2026-10-25 02:30:00+02:00` or `2026-10-25 02:30:00+01:00`",
    "2026-03-29 02:30": "skipped it",
    "2026-03-02 17:03 CST": "CST isn't your zone",
    "2026-07-01 12:00 CET": "CET isn't your zone",
    "yesterday 17:00 +14:00": "add a full date",
    "yesterday 25:00": "hour must be",
    "2026-02-30 10:00": "range",
    "0001-01-01 00:00": "between the years",
    "9999-12-31T23:59:59Z": "between the years",
    "99999 days ago": "between the years",
    "9" * 30 + " days ago": "between the years",
    "@" + "9" * 30: "between the years",
    **dict.fromkeys(
        (
            "",
            "-1",
            "yesterday 17",
            "2 days ago 1703",
            "17h30",
            "1.5 h ago",
            "9:00 UTC+2",
            "٣ s ago",
        ),
        "the format isn't recognized",
    ),
}


@contextmanager
def zone_named(name: str, is_machines: bool) -> Iterator[tzinfo | None]:
    """Yield the zone as the tools pass it, or as the console does."""
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", POSIX_ZONES[name] if is_machines else "UTC+7")
            time.tzset()
            yield None if is_machines else ZoneInfo(name)
    finally:
        time.tzset()


@pytest.mark.parametrize("is_machines", [False, True])
@pytest.mark.parametrize(("text", "expected"), CASES.items())
def test_text_is_one_time_or_refused_with_a_reason(
    text: str, expected: str, is_machines: bool
) -> None:
    with zone_named(BERLIN, is_machines) as zone:
        if expected[0].isdecimal() and ":" in expected:
            assert str(parse_time(text, NOW, zone)) == f"{expected}+00:00"
        else:
            with pytest.raises(BadTime) as refusal:
                parse_time(text, NOW, zone)
            assert expected in str(refusal.value) and EXAMPLES in str(refusal.value)


@pytest.mark.parametrize(
    ("text", "same"),
    [("yesterday", "yesterday 0:00"), ("2026-03-02", "2026-03-02 0:00"), ("2h", "2 hours ago")],
)
def test_start_of_a_period_may_be_a_day_or_hours(text: str, same: str) -> None:
    zone = ZoneInfo(BERLIN)
    assert parse_time(text, NOW, zone, is_since=True) == parse_time(same, NOW, zone)


CLOCK_CHANGES = ["03-08T08", "03-29T01", "04-04T15", "10-03T15", "10-25T01", "11-01T07"]
SECONDS = st.integers(0, 2**32) | st.builds(
    lambda change, seconds: int(datetime.fromisoformat(f"2026-{change}Z").timestamp()) + seconds,
    st.sampled_from(CLOCK_CHANGES),
    st.integers(-3600, 3600),
)


@given(SECONDS, st.sampled_from(list(POSIX_ZONES)), st.booleans())
def test_printed_time_is_parsed_as_the_same_time(second: int, name: str, is_machines: bool) -> None:
    moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=second)
    with zone_named(name, is_machines) as zone:
        local = moment.astimezone(zone)
        for text in (
            format_time(moment, zone),  # kvctl blame
            time_text(second),  # kvctl backup list
            f"{moment:%Y-%m-%dT%H:%M:%S.%fZ}",  # logs and the operator
            f"{moment:%Y%m%dT%H%M%SZ}",  # names of backups
            f"{local:%Y-%m-%d %H:%M:%S %Z}",  # the console
            local.isoformat(),
        ):
            assert parse_time(text, NOW, zone) == moment, text


@pytest.mark.parametrize("name", ["Europe/Berlim", "US/Pacfic", "PST", "CEST"])
def test_local_time_is_refused_if_the_machine_does_not_know_its_zone(name: str) -> None:
    """The C library takes an unknown zone for UTC: after a typo, or in an image without zones."""
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", name)
            time.tzset()
            with pytest.raises(BadTime, match=f"TZ={name}"):
                parse_time("2026-03-02 17:03", NOW, None)
            assert parse_time("2026-03-02 17:03 +01:00", NOW, None).hour == 16
    finally:
        time.tzset()


def test_age_is_rounded_down_in_one_unit() -> None:
    ages = [format_age(seconds) for seconds in (59.9, 60, 7199, 7200, 172_799, 172_800)]
    assert ages == ["59 s", "1 min", "119 min", "2 h", "47 h", "2 days"]
