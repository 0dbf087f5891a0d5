"""`kvctl user last-used`: prints when each user last made a request."""

from __future__ import annotations

import sys

from kvserver.admin import clients_service
from kvserver.admin.last_use import LastUse, LastUses
from kvserver.client import CallFailed
from kvserver.errors import Code
from kvserver.platform.clock import utc
from kvserver.platform.times import format_time
from kvserver.tools.cli.output import columns
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlSettings,
    connect_to_all_members,
    ctl_command,
)

TITLES = ("USER", "LAST USED")
NOT_RECORDED = "no member records the use of users; that needs Keydeck 0.3.0 or later"


@ctl_command(
    "last-used",
    arguments="[<name>...]",
    help="Print when each user last made a request or had an open watch.",
)
def last_used(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    members = connect_to_all_members(settings)
    for name in arguments:
        members.client.get_user(name)  # fail, or a misspelled name would appear as unused
    names = arguments or members.client.list_users().users
    uses = read_last_uses(members)
    rows = [(name, last_use_text(uses.of(name))) for name in names]
    data = [_json_fields(name, uses.of(name)) for name in names]
    members.output.show(columns(TITLES, rows), data=data, table=[TITLES, *rows])
    if uses.problem:
        print(f"Warning: the last use is unknown: {uses.problem}", file=sys.stderr)


def read_last_uses(members: Connection) -> LastUses:
    """Read the members' records; on etcd, every use is unknown. `members` must come from
    `connect_to_all_members`. Raises `CallFailed` if no member answers."""
    try:
        return clients_service.last_uses(members.client, members.timeout_seconds)
    except CallFailed as failure:
        if failure.code is Code.UNIMPLEMENTED:
            return LastUses({}, problem=NOT_RECORDED)
        raise


def last_use_text(use: LastUse) -> str:
    return use.describe(lambda seconds: format_time(utc(seconds), None))


def _json_fields(name: str, use: LastUse) -> dict[str, str | None]:
    return {"user": name, "last_seen": _iso(use.time), "complete_since": _iso(use.complete_since)}


def _iso(seconds: int) -> str | None:
    return utc(seconds).isoformat() if seconds else None
