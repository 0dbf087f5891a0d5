"""Reads who wrote a revision and when, for `kvctl blame`, `kvctl log` and the `--at` option.

Keydeck members record the *author* of a write: its user, client address and time. The times also
allow converting a time such as `17:00` to a revision. These records aren't replicated, so every
`members` parameter must be a connection from `connect_to_all_members`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime

from kvserver.admin.history.changes_service import (
    AdjacentChanges,
    AskMembers,
    AuthorInquiry,
    find_revision,
    read_authors,
)
from kvserver.client import CallFailed
from kvserver.errors import Code
from kvserver.platform.clock import utc
from kvserver.platform.times import BadTime, format_time, parse_time
from kvserver.proto import changes_pb2
from kvserver.tools.cli.arguments import CommandFailed, bad_arguments
from kvserver.tools.kvctl.advice import AUTHORS_DENIED
from kvserver.tools.kvctl.connection import Connection, CtlSettings, connect_to_all_members

NOT_RECORDED = (
    "these endpoints don't report who changed a key or when: only Keydeck members do, not "
    "etcd or its gRPC proxy"
)
LOOKUP_FAILURES = (Code.DEADLINE_EXCEEDED, Code.RESOURCE_EXHAUSTED, Code.INTERNAL)
"""The errors of a running member that can't read its records, as when its disk hangs."""


def authors_of(members: Connection, revisions: Iterable[int]) -> Mapping[int, changes_pb2.Author]:
    """Return who wrote each of `revisions`, as far as it is known. `members` must come from
    `connect_to_all_members`. Raises `CommandFailed` if no member records authors, and `CallFailed`
    if the request fails."""
    with _author_requests(members) as ask:
        return read_authors(ask, revisions)


@contextmanager
def _author_requests(members: Connection) -> Iterator[AskMembers]:
    names = {endpoint: str(endpoint) for endpoint in members.client.config.endpoints}
    inquiry = AuthorInquiry(members.client, names, members.timeout_seconds)
    try:
        yield inquiry.ask
    except CallFailed as error:
        if error.code is Code.UNIMPLEMENTED:
            raise CommandFailed(NOT_RECORDED) from None
        if error.code is Code.PERMISSION_DENIED:
            raise CommandFailed(AUTHORS_DENIED) from None
        raise
    finally:
        for name, failure in inquiry.failures.items():
            if failure.code in LOOKUP_FAILURES:
                _print_note(
                    f"Warning: {name} didn't return its authors ({failure.reason}); "
                    "the result may be incomplete"
                )


def revision_at(settings: CtlSettings, at: str, revision: int) -> int:
    """Return the revision that the options `--at` and `--rev` select.

    If `at` is empty, return `revision`. Otherwise, find the revision that was current at that time,
    and also print it to standard error. Raises `CommandFailed` if the members' records don't go
    back to that time."""
    if not at:
        return revision
    if revision:
        bad_arguments("choose a time or a revision, not both")
    moment = parse_moment(at)
    around = _changes_around(connect_to_all_members(settings), moment)
    if around.before:
        _print_note(f"Reading {_describe_change(around.before)}")
        if around.unknown:
            _print_note(
                f"Warning: {_describe_missing_times(around.unknown)}, "
                "so the state may have been newer"
            )
        return around.revision
    if around.revision:
        _print_note(f"Reading revision {around.revision}, from before the first change")
        return around.revision
    oldest = f"; the oldest is {_describe_change(around.after)}" if around.after else ""
    raise CommandFailed(
        f"the members have no reliable record of a change before {format_time(moment, None)}"
        f"{oldest}. Choose a later time or a revision, or read a continuous backup with --backup"
    )


def first_revision_since(members: Connection, moment: datetime) -> int:
    """Return the first revision that may have been written at `moment` or later, and print it to
    standard error. If nothing has changed since then, return the next revision."""
    around = _changes_around(members, moment)
    if around.after:
        _print_note(f"Changes from {_describe_change(around.after)}")
    elif around.before:
        _print_note(f"The last recorded change is {_describe_change(around.before)}")
    if around.unknown:
        _print_note(
            f"Warning: {_describe_missing_times(around.unknown)}, so older changes may be included"
        )
    return around.unknown.start


def last_revision_before(members: Connection, moment: datetime) -> int:
    """Return the last revision that may have been written before `moment`."""
    around = _changes_around(members, moment)
    if around.unknown:
        _print_note(
            f"Warning: {_describe_missing_times(around.unknown)}, so newer changes may be included"
        )
    return around.latest


def parse_moment(text: str, *, is_since: bool = False) -> datetime:
    """Parse the value of `--at` or `--since`, such as `17:00`. Raises `CommandFailed` if it isn't a
    valid time."""
    try:
        return parse_time(text, datetime.now(UTC), None, is_since=is_since)
    except BadTime as error:
        bad_arguments(str(error))


def _changes_around(members: Connection, moment: datetime) -> AdjacentChanges:
    with _author_requests(members) as ask:
        around = find_revision(ask, moment.timestamp(), _newest_revision(members))
    if around.is_disputed:
        _print_note(
            "Warning: the time is uncertain, because a member's clock was wrong for some "
            "writes; using the majority of the records"
        )
    return around


def _newest_revision(members: Connection) -> int:
    try:
        return members.client.revision()
    except CallFailed as error:
        if error.code is not Code.PERMISSION_DENIED:
            raise
    # Every user may ask this, but etcd writes a log entry for it.
    return members.client.auth_status().header.revision


def _describe_change(change: changes_pb2.Author) -> str:
    return f"revision {change.revision}, written at {format_time(utc(change.time), None)}"


def _describe_missing_times(revisions: range) -> str:
    if len(revisions) == 1:
        return f"revision {revisions[0]} has a missing or uncertain time"
    return f"revisions {revisions[0]} to {revisions[-1]} have missing or uncertain times"


def _print_note(text: str) -> None:
    print(text, file=sys.stderr)
