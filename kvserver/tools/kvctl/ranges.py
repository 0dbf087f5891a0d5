"""Reads and writes many keys in batches that fit the server's request limits."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from kvserver.admin.batches import Change, batched, txn_of
from kvserver.proto import kv_pb2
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


def write_guarded(connection: Connection, changes: Iterable[Change]) -> int:
    """Write `changes` in several transactions. Stop if another client has modified one of the keys
    since it was read. Return the number of changes that were written."""
    count = 0
    for batch in batched(changes):
        if not connection.client.txn(*txn_of(batch)).succeeded:
            break
        count += len(batch)
    return count
