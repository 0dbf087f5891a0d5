"""`kvctl blame` and `log`: who changed keys, when, and from where.

Keydeck records this; etcd doesn't. Only the member that received a write has the client's address,
so all members are queried.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping

import click

from kvserver.admin.changes_service import best_authors
from kvserver.errors import Code
from kvserver.platform.clock import utc
from kvserver.platform.times import format_time
from kvserver.proto import changes_pb2, kv_pb2
from kvserver.tools.cli.arguments import UNSIGNED, CommandFailed, Switch, bad_arguments
from kvserver.tools.cli.printing import aligned
from kvserver.tools.cli.terminal import one_line
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlSettings,
    connect_to_all_members,
    ctl_command,
)
from kvserver.tools.kvctl.keys import key_range
from kvserver.tools.kvctl.past_changes import ALL, PastChanges

REVISIONS_PER_CALL = 5000
NOT_RECORDED = (
    "these endpoints don't say when and by whom keys are changed: only Keydeck members do, not "
    "etcd or its gRPC proxy"
)


def authors_of(settings: CtlSettings, revisions: Iterable[int]) -> Mapping[int, changes_pb2.Author]:
    """Ask all members who wrote these revisions. Return the known authors by revision."""
    wanted = sorted(set(revisions))
    if not wanted:
        return {}
    connection = connect_to_all_members(settings)
    responses = []
    for start in range(0, len(wanted), REVISIONS_PER_CALL):
        request = changes_pb2.AuthorsRequest(revisions=wanted[start : start + REVISIONS_PER_CALL])
        for result in connection.fan_out(lambda stubs: stubs.changes.Authors, request):
            if result.response is not None:
                responses.append(result.response)
            elif result.failure and result.failure.code is Code.PERMISSION_DENIED:
                raise result.failure
    if not responses:
        raise CommandFailed(NOT_RECORDED)
    return best_authors(responses)


@ctl_command(
    "blame",
    arguments="<key> [<range_end>]",
    help="Print who changed a key, newest first: time, user, address of the client, request.",
)
@Switch.option("--prefix", help="of all keys with this prefix")
@click.option("--limit", type=UNSIGNED, default=0, help="the maximum number of changes")
@ALL
def blame(
    settings: CtlSettings, arguments: tuple[str, ...], prefix: bool, limit: int, is_all: bool
) -> None:
    if not 1 <= len(arguments) <= 2:
        bad_arguments("blame needs one key, and maybe the end of a range")
    _show(settings, arguments, is_prefix=prefix, limit=limit, is_all=is_all)


@ctl_command("log", help="Print the newest changes: time, user, address, request and key.")
@click.option("--prefix", default="", help="only keys with this prefix")
@click.option("--limit", type=UNSIGNED, default=50, help="the maximum number of changes")
@ALL
def log(settings: CtlSettings, prefix: str, limit: int, is_all: bool) -> None:
    _show(settings, (prefix,), is_prefix=True, limit=limit, is_all=is_all)


def _show(
    settings: CtlSettings, arguments: tuple[str, ...], *, is_prefix: bool, limit: int, is_all: bool
) -> None:
    """Print changes, the newest first."""
    connection = Connection(settings)
    one_more = limit + 1 if limit > 0 else 0
    key, range_end = key_range(arguments, is_prefix=is_prefix)
    past = PastChanges(connection.client, key, range_end, replay_from=1 if is_all else 0)
    found = past.read(one_more)
    events = found[: limit if limit > 0 else None]
    authors = authors_of(settings, [event.kv.mod_revision for event in events])
    data = [_fields(event, authors.get(event.kv.mod_revision)) for event in events]
    connection.output.show(_lines(data), data=data)
    if len(found) > len(events):
        print("Older changes exceed --limit", file=sys.stderr)
    elif past.unread:
        print(past.unread_note.capitalize(), file=sys.stderr)
    elif past.compacted:
        print(f"The changes up to revision {past.compacted} are compacted", file=sys.stderr)


def _fields(event: kv_pb2.Event, author: changes_pb2.Author | None) -> dict[str, object]:
    return {
        "revision": event.kv.mod_revision,
        "time": format_time(utc(author.time), None) if author and author.time else "",
        "user": author.user if author else "",
        "address": author.address if author else "",
        "request": author.request if author else "",
        "type": kv_pb2.Event.EventType.Name(event.type),
        "key": event.kv.key,
    }


def _lines(rows: list[dict[str, object]]) -> list[str]:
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
