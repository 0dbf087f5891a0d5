"""Refuses a transaction that would keep members busy, before it is proposed or read.

etcd has no such limits, and a committed entry must be applied as etcd applies it. So the cost is
estimated from the keys that exist when the request arrives. Other writes may be applied before it,
so the overlap of its ranges has a limit of its own."""

from __future__ import annotations

from typing import Final

from kvserver.errors import RequestTooLarge, TooManyOps
from kvserver.limits import COPIED_BYTES_MAX
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.range_query import interval_end
from kvserver.storage.mvcc.store import Store

VISITS_PER_KEY_MAX: Final = 4
FREE_COMPARED_KEYS: Final = 2048
FREE_DELETED_KEYS: Final = 5_000_000
"""The ranges of compares may contain each of their keys `VISITS_PER_KEY_MAX` times, and so many
keys in addition. So may those of deletes, which quickly pass over keys that are already deleted."""
FREE_EXAMINED_KEYS: Final = 50_000
"""The same for reads whose cost the size of the response doesn't limit: those that sort or
filter, and those that must count the keys of a past state."""
OVERLAP_MAX: Final = 32
"""The maximum number of compares whose ranges contain the same key, whether it exists or not."""
FREE_COMPARED_BYTES: Final = 32 * 1024 * 1024
"""The size of the records that those additional visits of compares may read."""
NESTED_DELETED_KEYS_MAX: Final = 50_000
"""The maximum number of keys in the ranges of more deletes than one level can have. Each delete
removes up to a hundred keys at once."""

_VALUE: Final[int] = rpc_pb2.Compare.VALUE


def check_txn_cost(store: Store, request: rpc_pb2.TxnRequest, ops_max: int) -> None:
    """Raise `TooManyOps` or `RequestTooLarge`. Operations of all branches count."""
    compared: list[tuple[bytes, bytes]] = []
    deleted: list[tuple[bytes, bytes]] = []
    reads: list[rpc_pb2.RangeRequest] = []
    has_writes = False
    copied: set[bytes] = set()
    txns = [request]
    for txn in txns:  # the list grows
        compared += [
            (c.key, c.range_end) for c in txn.compare[:] if c.range_end or c.target == _VALUE
        ]
        for op in txn.success[:] + txn.failure[:]:
            kind = op.WhichOneof("request")
            has_writes = has_writes or kind in ("request_put", "request_delete_range")
            if kind == "request_txn":
                txns.append(op.request_txn)
            elif kind == "request_put" and op.request_put.ignore_value:
                copied.add(op.request_put.key)
            elif kind == "request_delete_range" and op.request_delete_range.range_end:
                deleted.append((op.request_delete_range.key, op.request_delete_range.range_end))
            elif kind == "request_range" and op.request_range.range_end:
                reads.append(op.request_range)
    examined = [(read.key, read.range_end) for read in reads if _examines_all(read, has_writes)]
    _check_visits(store, examined, 2 * ops_max, FREE_EXAMINED_KEYS, counts_deleted=True)
    _check_visits(store, compared, OVERLAP_MAX, FREE_COMPARED_KEYS)
    _check_visits(store, deleted, 2 * ops_max, FREE_DELETED_KEYS)
    compared_bytes = 0
    for key, end, visits in _excess(compared):
        for revision in store.index.page(key, end, FREE_COMPARED_KEYS)[0]:
            compared_bytes += visits * len(store.record(revision))
            if compared_bytes > FREE_COMPARED_BYTES:
                raise TooManyOps
    if len(deleted) > 2 * ops_max and _keys(store, deleted) > NESTED_DELETED_KEYS_MAX:
        raise TooManyOps
    if len(copied) > 2 * ops_max:  # the values can grow before the transaction is applied
        raise TooManyOps
    copied_bytes = 0
    for key in copied:
        if current := store.index.revision(key):
            copied_bytes += len(store.record(current))
        if copied_bytes > COPIED_BYTES_MAX:
            raise RequestTooLarge


def _examines_all(read: rpc_pb2.RangeRequest, has_writes: bool) -> bool:
    return bool(
        read.revision > 0
        or (has_writes and (read.count_only or read.limit))
        or read.sort_target
        or read.sort_order
        or read.min_mod_revision
        or read.max_mod_revision
        or read.min_create_revision
        or read.max_create_revision
    )


def _check_visits(
    store: Store,
    ranges: list[tuple[bytes, bytes]],
    overlap_max: int,
    free_visits: int,
    *,
    counts_deleted: bool = False,
) -> None:
    for key, end, visits in _excess(ranges):
        free_visits -= visits * store.index.live.count(key, end)
        free_visits -= visits * store.index.dead.count(key, end) if counts_deleted else 0
        if free_visits < 0 or VISITS_PER_KEY_MAX + visits > overlap_max:
            raise TooManyOps


def _keys(store: Store, ranges: list[tuple[bytes, bytes]]) -> int:
    return sum([store.index.live.count(key, interval_end(key, end)) for key, end in ranges])


def _excess(ranges: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes | None, int]]:
    """Return the intervals that more than `VISITS_PER_KEY_MAX` of the ranges contain: their start,
    their end, and the number of additional visits."""
    if len(ranges) <= VISITS_PER_KEY_MAX:
        return []
    changes: dict[bytes, int] = {}
    for key, range_end in ranges:
        end = interval_end(key, range_end)
        if end is None or key < end:
            changes[key] = changes.get(key, 0) + 1
            if end is not None:
                changes[end] = changes.get(end, 0) - 1
    starts = sorted(changes)
    found: list[tuple[bytes, bytes | None, int]] = []
    visits = -VISITS_PER_KEY_MAX
    for following, start in enumerate(starts, 1):
        visits += changes[start]
        if visits > 0:
            found.append((start, starts[following] if following < len(starts) else None, visits))
    return found
