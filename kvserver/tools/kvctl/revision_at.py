"""Finds the revision at a given time, for `--at`. Only Keydeck records the times of revisions."""

from __future__ import annotations

from datetime import UTC, datetime

import click

from kvserver.admin.changes_service import revision_bounds
from kvserver.platform.times import EXAMPLES, BadTime, format_time, parse_time
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import CommandFailed, bad_arguments
from kvserver.tools.kvctl.connection import Connection, CtlSettings, endpoint_texts

NOT_RECORDED = (
    "these endpoints don't say when and by whom keys are changed: only Keydeck members do, not "
    "etcd or its gRPC proxy"
)
TIME_AND_REVISION = "choose a time or a revision, not both"


def refuse_empty(ctx: click.Context, option: click.Parameter, text: str) -> str:
    """Refuse `--at "$UNSET"`, which would otherwise mean the newest state."""
    source = ctx.get_parameter_source(str(option.name))
    if not text and source is click.core.ParameterSource.COMMANDLINE:
        bad_arguments(f"--{option.name} is empty")
    return text


AT = click.option(
    "--at",
    default="",
    callback=refuse_empty,
    help=f"the state at this time, such as {EXAMPLES}",
)


def connect_to_all_members(settings: CtlSettings) -> Connection:
    """Connect to all members, because each keeps its own record of when revisions were written.

    Through a tunnel, an advertised URL such as localhost:2379 may lead to another cluster, which is
    left out. Single members with default flags all have the same IDs, so their URL isn't tried."""
    given = Connection(settings)
    listed = given.client.list_members(serializable=True)
    if len(listed.members) == 1:
        return given
    advertised = [url for member in listed.members for url in member.clientURLs]
    urls = list(dict.fromkeys([*endpoint_texts(settings), *advertised]))
    results = Connection(settings, urls).fan_out(
        lambda stubs: stubs.cluster.MemberList, rpc_pb2.MemberListRequest()
    )
    ours = [
        url
        for url, result in zip(urls, results, strict=True)
        if result.response is None or result.response.header.cluster_id == listed.header.cluster_id
    ]
    return Connection(settings, ours)


def chosen_revision(settings: CtlSettings, at: str, revision: int, key: bytes) -> int:
    """Return the revision that was current at the time `at`, or `revision` if `at` is empty. The
    user must be allowed to read `key`. Raises `CommandFailed` if the exact revision isn't known."""
    if not at:
        return revision
    if revision:
        bad_arguments(TIME_AND_REVISION)
    now = datetime.now(UTC)
    moment = past_time(at, now)
    shown = format_time(moment, None)
    # Read first: a later write then can't look like a gap at the end of the records.
    current = Connection(settings).client.revision(key or b"\0")
    if moment == now:
        return current
    lowest, highest = recorded_bounds(settings, moment)
    if not lowest:
        raise CommandFailed(
            f"the records of the cluster don't go back to {shown}, or can't be trusted: a member's "
            "clock must agree with this machine's, and its records begin anew when the clock is "
            "set or its machine restarts. Choose a revision with `kvctl log`"
        )
    if 0 < highest < lowest:
        raise CommandFailed(
            f"the revision at {shown} is not known: the members' clocks disagree. "
            "Choose a revision with `kvctl log`"
        )
    highest = min(highest or current, current)
    if lowest != highest:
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


def past_time(text: str, now: datetime, *, is_since: bool = False) -> datetime:
    """Parse a time that can be looked up in the members' records."""
    moment = time_argument(text, now, is_since=is_since)
    if moment > now:
        shown = format_time(moment, None)
        bad_arguments(f"{shown} is in the future; it is now {format_time(now, None)}")
    if moment.microsecond not in (0, now.microsecond):  # "5m ago" has the fraction of `now`
        bad_arguments("members record whole seconds: leave out the fraction, or choose a revision")
    return moment


def time_argument(text: str, now: datetime | None = None, *, is_since: bool = False) -> datetime:
    """Parse a time in this machine's zone."""
    try:
        return parse_time(text, now or datetime.now(UTC), None, is_since=is_since)
    except BadTime as error:
        bad_arguments(str(error))
