"""`kvctl blame` and `log`: who changed keys, when, and from where."""

from __future__ import annotations

import sys
from datetime import datetime

import click

from kvserver.platform.clock import utc
from kvserver.platform.times import format_time
from kvserver.proto import changes_pb2, kv_pb2
from kvserver.tools.cli.arguments import UNSIGNED, Switch, bad_arguments
from kvserver.tools.cli.printing import aligned
from kvserver.tools.cli.terminal import one_line
from kvserver.tools.kvctl.authors import authors_of, first_revision_since, parse_moment
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlSettings,
    connect_to_all_members,
    ctl_command,
)
from kvserver.tools.kvctl.keys import key_range
from kvserver.tools.kvctl.past_changes import ALL_OPTION, PastChanges


@ctl_command(
    "blame",
    arguments="<key> [<range_end>]",
    help="Print who changed a key, newest first: time, user, address of the client, request.",
)
@Switch.option("--prefix", help="all keys with this prefix")
@click.option("--limit", type=UNSIGNED, default=0, help="the maximum number of changes")
@ALL_OPTION
def blame(
    settings: CtlSettings, arguments: tuple[str, ...], prefix: bool, limit: int, is_all: bool
) -> None:
    if not 1 <= len(arguments) <= 2:
        bad_arguments("blame needs one key, and optionally the end of a range")
    _print_changes(settings, arguments, is_prefix=prefix, limit=limit, is_all=is_all)


@ctl_command("log", help="Print the newest changes: time, user, address, request and key.")
@click.option("--prefix", default="", help="only keys with this prefix")
@click.option("--since", default="", help="only changes since this time, such as 1h or 17:00")
@click.option("--limit", type=UNSIGNED, default=50, help="the maximum number of changes")
@ALL_OPTION
def log(settings: CtlSettings, prefix: str, since: str, limit: int, is_all: bool) -> None:
    moment = parse_moment(since, is_since=True) if since else None
    _print_changes(settings, (prefix,), is_prefix=True, limit=limit, is_all=is_all, since=moment)


def _print_changes(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    *,
    is_prefix: bool,
    limit: int,
    is_all: bool,
    since: datetime | None = None,
) -> None:
    """Print who changed the key or range in `arguments`, newest change first. A `limit` of 0 means
    no limit. `is_all` is the `--all` flag."""
    connection = Connection(settings)
    members = connect_to_all_members(settings)
    start = 1 if is_all else 0  # with 0, `PastChanges` decides how far back to read
    if since:
        start = first_revision_since(members, since)
    # Read one extra event to find out whether there are older changes.
    read_limit = limit + 1 if limit > 0 else 0
    key, range_end = key_range(arguments, is_prefix=is_prefix)
    past = PastChanges(connection.client, key, range_end, replay_from=start)
    events_read = past.read(read_limit)
    events = events_read[:limit] if limit > 0 else events_read
    authors = authors_of(members, [event.kv.mod_revision for event in events])
    data = [_change_row(event, authors.get(event.kv.mod_revision)) for event in events]
    connection.output.show(_format_rows(data), data=data)
    if len(events_read) > len(events):
        print("Older changes exist; raise --limit to see them", file=sys.stderr)
    elif past.unread:
        print(past.unread_note.capitalize(), file=sys.stderr)
    elif past.compacted and past.compacted >= start:
        print(f"The changes up to revision {past.compacted} are compacted", file=sys.stderr)


def _change_row(event: kv_pb2.Event, author: changes_pb2.Author | None) -> dict[str, object]:
    return {
        "revision": event.kv.mod_revision,
        "time": format_time(utc(author.time), None) if author and author.time else "",
        "user": author.user if author else "",
        "address": author.address if author else "",
        "request": author.request if author else "",
        "type": kv_pb2.Event.EventType.Name(event.type),
        "key": event.kv.key,
    }


def _format_rows(rows: list[dict[str, object]]) -> list[str]:
    shown_rows = [
        (
            str(row["revision"]),
            str(row["time"] or "unknown time"),
            one_line(str(row["user"] or "-")),
            str(row["address"] or "unknown address"),
            str(row["request"] or "-"),
            f"{'deleted ' if row['type'] == 'DELETE' else ''}{one_line(row['key'])}",  # type: ignore[arg-type]
        )
        for row in rows
    ]
    return aligned(shown_rows[0], shown_rows[1:]) if rows else []
