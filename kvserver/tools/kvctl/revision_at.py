"""Finds the revision at a given time, for `--at`. Only Keydeck records the times of revisions."""

from __future__ import annotations

from datetime import UTC, datetime

import click

from kvserver.client.changes_service import revision_bounds
from kvserver.platform.times import EXAMPLES, BadTime, format_time, parse_time
from kvserver.tools.cli.arguments import CommandFailed, bad_arguments
from kvserver.tools.kvctl.connection import Connection, CtlSettings, endpoint_texts

NOT_RECORDED = "this cluster doesn't record when and by whom keys are changed: only Keydeck does"


def _refuse_empty(ctx: click.Context, _option: click.Parameter, text: str) -> str:
    """Refuse `--at "$UNSET"`, which would otherwise mean the newest state."""
    if not text and ctx.get_parameter_source("at") is click.core.ParameterSource.COMMANDLINE:
        bad_arguments("--at is empty")
    return text


AT = click.option(
    "--at",
    default="",
    callback=_refuse_empty,
    help=f"the state at this time, such as {EXAMPLES}",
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
    moment = time_argument(text)
    # Read first: a later write then can't look like a gap at the end of the records.
    current = Connection(settings).client.revision(key or b"\0")
    if moment >= now:
        return current
    lowest, highest = recorded_bounds(settings, moment)
    shown = format_time(moment, None)
    if not lowest:
        raise CommandFailed(f"the records of the cluster don't go back to {shown}")
    highest = min(highest or current, current)
    if lowest < highest:
        raise CommandFailed(
            f"the revision at {shown} is not known: it is between {lowest} and "
            f"{highest}, and no member that responds has recorded when these were written"
        )
    return lowest


def recorded_bounds(settings: CtlSettings, moment: datetime) -> tuple[int, int]:
    """Return the `revision_bounds` of all members. Raises `CommandFailed` if none has records."""
    connection = connect_to_all_members(settings)
    bounds = revision_bounds(connection.client, moment.timestamp(), connection.seconds)
    if bounds is None:
        raise CommandFailed(NOT_RECORDED)
    return bounds


def time_argument(text: str, *, is_since: bool = False) -> datetime:
    """Parse a time in this machine's zone."""
    try:
        return parse_time(text, datetime.now(UTC), None, is_since=is_since)
    except BadTime as error:
        bad_arguments(str(error))
