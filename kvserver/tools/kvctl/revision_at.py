"""Finds the revision at a given time, for `--at`. Only Keydeck records the times of revisions."""

from __future__ import annotations

import re
from datetime import UTC, datetime

import click

from kvserver.proto import changes_pb2
from kvserver.tools.cli.arguments import CommandFailed, bad_arguments
from kvserver.tools.kvctl.connection import Connection, CtlSettings, endpoint_texts

NOT_RECORDED = "this cluster doesn't record when and by whom keys are changed: only Keydeck does"
NEEDS_TIME_OF_DAY = re.compile(r"(yesterday|today|ago)\D*\d|\d.*(yesterday|today)|^\d{1,4}$", re.I)
"""Texts with a number that must be a time of day. dateparser would ignore the number of `yesterday
17.03` and use the current time of day, and it would take `12` for a date."""


def _refuse_empty(ctx: click.Context, _option: click.Parameter, text: str) -> str:
    """Refuse `--at "$UNSET"`, which would otherwise mean the newest state."""
    if not text and ctx.get_parameter_source("at") is click.core.ParameterSource.COMMANDLINE:
        bad_arguments("--at is empty")
    return text


AT = click.option(
    "--at",
    default="",
    callback=_refuse_empty,
    help="the state at this time, such as `yesterday 17:00` or `2 hours ago`",
)


def connect_to_all_members(settings: CtlSettings) -> Connection:
    """Connect to all members, because each keeps its own record of when revisions were written."""
    listed = Connection(settings).client.list_members(serializable=True)
    urls = [url for member in listed.members for url in member.clientURLs]
    return Connection(settings, list(dict.fromkeys([*endpoint_texts(settings), *urls])))


def revision_at(settings: CtlSettings, text: str, key: bytes) -> int:
    """Return the revision that was current at the time `text`. The user must be allowed to read
    `key`. Raises `CommandFailed` if the exact revision isn't known."""
    now = datetime.now(UTC)
    moment = parse_time(text)
    # Read first: a later write then can't look like a gap at the end of the records.
    current = Connection(settings).client.revision(key or b"\0")
    if moment >= now:
        return current
    lowest, highest = revision_bounds(settings, moment)
    if not lowest:
        raise CommandFailed(f"the records of the cluster don't go back to {format_time(moment)}")
    highest = min(highest or current, current)
    if lowest < highest:
        raise CommandFailed(
            f"the revision at {format_time(moment)} is not known: it is between {lowest} and "
            f"{highest}, and no member that responds has recorded when these were written"
        )
    return lowest


def revision_bounds(settings: CtlSettings, moment: datetime) -> tuple[int, int]:
    """Ask all members which revision was current at the time `moment`. Return a lower and an upper
    bound for that revision; an unknown bound is 0."""
    request = changes_pb2.RevisionAtRequest(time=int(moment.timestamp()))
    results = connect_to_all_members(settings).fan_out(
        lambda stubs: stubs.changes.RevisionAt, request
    )
    known = [result.response for result in results if result.response is not None]
    if not known:
        raise CommandFailed(NOT_RECORDED)
    highest = min((bounds.revision_max for bounds in known if bounds.revision_max), default=0)
    return max(bounds.revision_min for bounds in known), highest


def parse_time(text: str) -> datetime:
    import dateparser  # takes a while to import, and few commands need it

    settings = {"PREFER_DATES_FROM": "past", "RETURN_AS_TIMEZONE_AWARE": True}
    settings["RETURN_TIME_AS_PERIOD"] = True
    parsed = dateparser.DateDataParser(languages=["en"], settings=settings).get_date_data(text)
    found: datetime | None = parsed.date_obj
    if found is None or (parsed.period != "time" and NEEDS_TIME_OF_DAY.search(text)):
        bad_arguments(f"{text!r} is not a time, such as `yesterday 17:00` or `2 hours ago`")
    return found


def format_time(moment: datetime) -> str:
    return moment.strftime("%Y-%m-%d %H:%M:%S")
