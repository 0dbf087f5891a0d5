"""Reads and writes of many keys, in parts that servers accept."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from kvserver.client.key_ranges import prefix_end
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.tools.kvctl.connection import Connection

PAGE_KEYS = 1000
KEYS_ONLY_PAGE = 10_000
TXN_CHANGES_MAX = 128
TXN_BYTES_MAX = 1 << 20
"""Below the limits that servers have by default."""


def prefix_range(prefix: bytes) -> tuple[bytes, bytes]:
    """(key, range_end) of all keys with a prefix; of all keys for an empty one."""
    return prefix or b"\0", prefix_end(prefix)


def all_keys(
    connection: Connection, prefix: bytes, revision: int = 0, *, keys_only: bool = False
) -> Iterator[kv_pb2.KeyValue]:
    """The keys with a prefix as they were at one revision, in order, read page by page."""
    key, range_end = prefix_range(prefix)
    request = rpc_pb2.RangeRequest(
        key=key,
        range_end=range_end,
        revision=revision,
        keys_only=keys_only,
        limit=KEYS_ONLY_PAGE if keys_only else PAGE_KEYS,
    )
    while True:
        page = connection.read(lambda stubs: stubs.kv.Range, request)
        request.revision = request.revision or page.header.revision
        yield from page.kvs
        if not page.more:
            return
        request.key = page.kvs[-1].key + b"\0"


def in_parts(
    changes: Iterable[rpc_pb2.RequestOp], changes_max: int = TXN_CHANGES_MAX
) -> Iterator[Sequence[rpc_pb2.RequestOp]]:
    """Groups of changes, one for each transaction."""
    part: list[rpc_pb2.RequestOp] = []
    size = 0
    for change in changes:
        size += change.ByteSize()
        if part and (len(part) >= changes_max or size > TXN_BYTES_MAX):
            yield part
            part, size = [], change.ByteSize()
        part.append(change)
    if part:
        yield part


def unchanged(key: bytes, mod_revision: int) -> rpc_pb2.Compare:
    """The condition that a key is as it was read; revision 0 stands for a missing key."""
    return rpc_pb2.Compare(key=key, target=rpc_pb2.Compare.MOD, mod_revision=mod_revision)
