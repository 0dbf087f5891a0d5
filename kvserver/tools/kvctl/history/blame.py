"""`kvctl blame` and `log`: who changed keys, when, and from where."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple

import click

from kvserver.platform.clock import utc
from kvserver.platform.times import format_time
from kvserver.proto import changes_pb2, kv_pb2
from kvserver.tools.cli.arguments import UNSIGNED, Switch, bad_arguments
from kvserver.tools.cli.output import Output, columns
from kvserver.tools.cli.terminal import one_line
from kvserver.tools.kvctl.authors import (
    authors_of,
    first_revision_since,
    last_revision_before,
    parse_moment,
)
from kvserver.tools.kvctl.backup import (
    BACKUP_OPTION,
    TIMELINE_OPTION,
    check_backup_options,
    refuse_empty,
)
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlSettings,
    connect_to_all_members,
    ctl_command,
)
from kvserver.tools.kvctl.history.past_changes import ALL_OPTION, BACKUP_ADVICE, PastChanges
from kvserver.tools.kvctl.keys import key_range


@ctl_command(
    "blame",
    arguments="<key> [<range_end>]",
    help="Print who changed a key, newest first: time, user, address of the client, request.",
)
@Switch.option("--prefix", help="all keys with this prefix")
@click.option("--limit", type=UNSIGNED, default=0, help="the maximum number of changes")
@ALL_OPTION
@BACKUP_OPTION
@TIMELINE_OPTION
def blame(settings: CtlSettings, arguments: tuple[str, ...], prefix: bool, **options: Any) -> None:
    _print_changes(settings, Query(*key_range(arguments, is_prefix=prefix), **options))


@ctl_command("log", help="Print the newest changes: time, user, address, request and key.")
@click.option("--prefix", default="", help="only keys with this prefix")
@click.option("--since", default="", help="only changes since this time, such as 1h or 17:00")
@click.option("--until", default="", callback=refuse_empty, help="only changes before this time")
@click.option("--limit", type=UNSIGNED, default=50, help="the maximum number of changes")
@ALL_OPTION
@BACKUP_OPTION
@TIMELINE_OPTION
def log(settings: CtlSettings, prefix: str, since: str, until: str, **options: Any) -> None:
    start = parse_moment(since, is_since=True) if since else None
    end = parse_moment(until, is_since=True) if until else None
    if start and end and end <= start:
        bad_arguments("--until must be later than --since")
    keys = key_range((prefix,), is_prefix=True)
    _print_changes(settings, Query(*keys, since=start, until=end, **options))


@dataclass(frozen=True, slots=True)
class Query:
    """The keys and the options of a command. A `limit` of 0 means no limit."""

    key: bytes
    range_end: bytes
    limit: int
    is_all: bool
    backup_url: str
    timeline: int
    since: datetime | None = None
    until: datetime | None = None


class Found(NamedTuple):
    """Changes, newest first, and a note that says which older ones weren't read."""

    events: list[kv_pb2.Event]
    authors: Mapping[int, changes_pb2.Author]
    note: str = ""


def _print_changes(settings: CtlSettings, query: Query) -> None:
    check_backup_options(query.backup_url, query.timeline)
    output = Output(settings.write_out)
    # Read one extra event to find out whether there are older changes.
    limit = query.limit + 1 if query.limit else 0
    found = _in_backup(query, limit) if query.backup_url else _in_cluster(settings, query, limit)
    events = found.events[: query.limit or None]
    data = [_change_row(event, found.authors.get(event.kv.mod_revision)) for event in events]
    is_hidden = any(author.is_address_hidden for author in found.authors.values())
    output.show(_format_rows(data, "hidden address" if is_hidden else "unknown address"), data=data)
    if len(found.events) > len(events):
        print("Older changes exist; raise --limit to see them", file=sys.stderr)
    elif found.note:
        print(found.note, file=sys.stderr)


def _in_cluster(settings: CtlSettings, query: Query, limit: int) -> Found:
    connection = Connection(settings)
    members = connect_to_all_members(settings)
    start = 1 if query.is_all else 0  # with 0, `PastChanges` decides how far back to read
    if query.since:
        start = first_revision_since(members, query.since)
    until = last_revision_before(members, query.until) if query.until else 0
    past = PastChanges(connection.client, query.key, query.range_end, start, until)
    events = past.read(limit)
    authors = authors_of(members, [event.kv.mod_revision for event in events])
    note = ""
    if past.unread:
        note = past.unread_note.capitalize()
    elif past.compacted and past.compacted >= start:
        note = f"The changes up to revision {past.compacted} are compacted; {BACKUP_ADVICE}"
    return Found(events, authors, note)


def _in_backup(query: Query, limit: int) -> Found:
    from kvserver.backup.change_log import Times
    from kvserver.tools.kvctl.history.backup_changes import BackupChanges

    since = query.since.timestamp() if query.since else -math.inf
    until = query.until.timestamp() if query.until else math.inf
    stored = BackupChanges(query.backup_url, query.timeline, query.key, query.range_end)
    return Found(*stored.authored(limit, Times(since, until)))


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


def _format_rows(rows: list[dict[str, object]], no_address: str) -> list[str]:
    shown_rows = [
        (
            str(row["revision"]),
            str(row["time"] or "unknown time"),
            str(row["user"] or "-"),
            str(row["address"] or no_address),
            str(row["request"] or "-"),
            f"{'deleted ' if row['type'] == 'DELETE' else ''}{one_line(row['key'])}",  # type: ignore[arg-type]
        )
        for row in rows
    ]
    return columns(shown_rows[0], shown_rows[1:]) if rows else []
