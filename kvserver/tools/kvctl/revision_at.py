"""Finds the revision at a given time, for `--at`. Only Keydeck records the times of revisions."""

from __future__ import annotations

from datetime import UTC, datetime

import click

from kvserver.platform.times import EXAMPLES, BadTime, format_time, parse_time
from kvserver.proto import changes_pb2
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
    lowest, highest = revision_bounds(settings, moment)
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


def time_argument(text: str, *, is_since: bool = False) -> datetime:
    """Parse a time in this machine's zone."""
    try:
        return parse_time(text, datetime.now(UTC), None, is_since=is_since)
    except BadTime as error:
        bad_arguments(str(error))
