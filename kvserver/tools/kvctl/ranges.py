"""Reads and writes many keys in batches that fit the server's request limits."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial

from kvserver.client.batches import Change, batched, txn_of
from kvserver.client.key_ranges import prefix_range, read_pages
from kvserver.proto import kv_pb2
from kvserver.tools.kvctl.connection import Connection

PAGE_KEYS = 1000
KEYS_ONLY_PAGE_KEYS = 10_000


def all_keys(
    connection: Connection, prefix: bytes, revision: int = 0, *, keys_only: bool = False
) -> Iterator[kv_pb2.KeyValue]:
    """Iterate over the keys with a prefix, in order and as of one revision."""
    read = partial(connection.read, lambda stubs: stubs.kv.Range)
    page_keys = KEYS_ONLY_PAGE_KEYS if keys_only else PAGE_KEYS
    return read_pages(read, prefix_range(prefix), page_keys, revision, keys_only=keys_only)


def write_guarded(connection: Connection, changes: Iterable[Change]) -> int:
    """Write `changes` in several transactions. Stop if another client has modified one of the keys
    since it was read. Return the number of changes that were written."""
    count = 0
    for batch in batched(changes):
        if not connection.txn(txn_of(batch)).succeeded:
            break
        count += len(batch)
    return count
