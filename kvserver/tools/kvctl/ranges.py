"""Reads many keys within the server's limits, and prepares the changes that restore keys."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cache

import click

from kvserver.admin.batches import Change, Leased, is_too_large
from kvserver.admin.permissions import first_unwritable, user_of
from kvserver.client import CallFailed, Get
from kvserver.proto import kv_pb2
from kvserver.tools.cli.arguments import CommandFailed
from kvserver.tools.cli.terminal import one_line
from kvserver.tools.kvctl.connection import Connection

PAGE_KEYS = 1000
KEYS_ONLY_PAGE_KEYS = 10_000


def all_keys(
    connection: Connection, prefix: bytes, revision: int = 0, *, keys_only: bool = False
) -> Iterator[kv_pb2.KeyValue]:
    """Iterate over the keys with a prefix, in order and as of one revision."""
    page_keys = KEYS_ONLY_PAGE_KEYS if keys_only else PAGE_KEYS
    return connection.client.iterate(
        prefix, revision=revision, page_keys=page_keys, keys_only=keys_only
    )


def read_all(connection: Connection, gets: Sequence[Get]) -> list[Sequence[kv_pb2.KeyValue]]:
    """Return the keys that each of `gets` finds. Uses one transaction if the member accepts it."""
    try:
        responses = connection.client.txn(then=gets).responses
    except CallFailed as failure:
        if len(gets) == 1 or not is_too_large(failure):
            raise
        half = len(gets) // 2
        return read_all(connection, gets[:half]) + read_all(connection, gets[half:])
    return [response.response_range.kvs for response in responses]


def read_keys(connection: Connection, keys: Iterable[bytes]) -> list[kv_pb2.KeyValue | None]:
    """Read several keys. The result has None for a key that doesn't exist."""
    return [kvs[0] if kvs else None for kvs in read_all(connection, [Get(key) for key in keys])]


LEASED_OPTION = click.option(
    "--leased",
    type=click.Choice(Leased, case_sensitive=False),
    default="skip",
    help="how to restore missing keys that had a lease: skip them (default), attach the lease if "
    "it still exists, or make them permanent",
)


def restoring_changes(
    connection: Connection, keys: Iterable[tuple[bytes, bytes, int, int]], leased: Leased
) -> list[Change]:
    """Return the writes that restore `keys`, for `kvctl import` and `undelete`.

    Each item is (key, old value, old lease, current mod_revision); the mod_revision is 0 if the key
    is missing. `leased` is the `--leased` option, which decides what happens to a missing key that
    had a lease. A warning is printed for each key that is left out or loses its lease."""
    lease_exists = cache(lambda lease: connection.client.get_lease(lease).TTL >= 0)
    changes = []
    skipped = 0
    for key, value, lease, mod_revision in keys:
        change = leased.change(key, value, lease, mod_revision, lease_exists)
        if change:
            changes.append(change)
        else:
            skipped += 1
        is_missing = not mod_revision
        gets_lease = change and change.lease
        if lease and is_missing and not gets_lease:
            result = "becomes permanent" if change else "is left out"
            print(f"! {one_line(key)} had the lease {lease:x}, and {result}")
    if skipped and leased is Leased.SKIP:
        print(
            "Keys with a lease were skipped, because they may be locks. To restore them, use "
            "--leased attach or permanent."
        )
    return changes


def missing_permission(connection: Connection, changes: Sequence[Change]) -> str:
    """Describe the first change that the user is known to lack permission for, or return ""."""
    client = connection.client
    key = first_unwritable(client, (change.key for change in changes))
    return (
        f"the user {one_line(user_of(client.config))} may not write {one_line(key)}" if key else ""
    )


def require_writable(connection: Connection, changes: Sequence[Change]) -> None:
    """Raise `CommandFailed` if the user is known to lack permission for one of the changes."""
    if problem := missing_permission(connection, changes):
        raise CommandFailed(f"permission denied: {problem}. Nothing was changed")
