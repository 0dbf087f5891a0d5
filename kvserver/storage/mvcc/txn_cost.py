"""Rejects a writing transaction that would block the cluster for too long. The check runs before
the transaction is proposed.

While a member applies a transaction, all later writes wait. After a restart, it may have to apply
the transaction again. etcd doesn't have these limits, so they are set far above what applications
send. Read-only transactions aren't limited, because they don't delay writes."""

from __future__ import annotations

from typing import Final

from kvserver.errors import TxnTooCostly
from kvserver.limits import COPIED_BYTES_MAX
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.range_query import interval_end
from kvserver.storage.mvcc.store import Store

REPEATED_KEYS_MAX: Final = 5_000_000
STORE_PASSES_MAX: Final = 4
"""Together, the ranges of a transaction's compares and deletes may cover at most
`STORE_PASSES_MAX * (keys in the store) + REPEATED_KEYS_MAX` keys."""
RANGE_DELETES_FACTOR: Final = 8
"""A transaction may have at most `RANGE_DELETES_FACTOR * --max-txn-ops` range deletes."""
COPIES_FACTOR: Final = 2
"""A transaction may have at most `COPIES_FACTOR * --max-txn-ops` puts with `ignore_value`. Each
such put *copies* the key's current value. A limit on their size isn't enough, because the values
can grow before the transaction is applied."""


def check_txn_cost(store: Store, request: rpc_pb2.TxnRequest, ops_max: int) -> None:
    """Raise `TxnTooCostly` if a transaction compares, deletes or copies too much. The operations of
    all branches count, because it isn't known yet which branches will run. `ops_max` is the value
    of `--max-txn-ops`."""
    compared: list[tuple[bytes, bytes]] = []
    deleted: list[tuple[bytes, bytes]] = []
    copied: set[bytes] = set()
    txns = [request]
    for txn in txns:  # the loop appends nested transactions, and then visits them too
        compared += [
            (compare.key, compare.range_end) for compare in txn.compare[:] if compare.range_end
        ]
        for op in txn.success[:] + txn.failure[:]:
            kind = op.WhichOneof("request")
            if kind == "request_txn":
                txns.append(op.request_txn)
            elif kind == "request_put" and op.request_put.ignore_value:
                copied.add(op.request_put.key)
            elif kind == "request_delete_range" and op.request_delete_range.range_end:
                deleted.append((op.request_delete_range.key, op.request_delete_range.range_end))
    _check_count(len(deleted), RANGE_DELETES_FACTOR * ops_max, "deletes of ranges")
    _check_count(len(copied), COPIES_FACTOR * ops_max, "puts with ignore_value")
    _check_ranges(store, compared + deleted)
    _check_copies(store, copied)


def _check_count(count: int, count_max: int, what: str) -> None:
    if count > count_max:
        raise TxnTooCostly(
            f"keydeck: the transaction has more than {count_max} {what}; "
            "split it, or raise --max-txn-ops"
        )


def _check_ranges(store: Store, ranges: list[tuple[bytes, bytes]]) -> None:
    keys_max = STORE_PASSES_MAX * store.index.live.size + REPEATED_KEYS_MAX
    keys = 0
    for key, range_end in ranges:
        keys += store.index.live.count(key, interval_end(key, range_end))
        if keys > keys_max:
            raise TxnTooCostly(
                f"keydeck: the transaction would compare or delete more than {keys_max} keys "
                "while other writes wait; name each range only once"
            )


def _check_copies(store: Store, keys: set[bytes]) -> None:
    size = 0
    for key in keys:
        current = store.index.revision(key)
        if current:
            size += len(store.record(current))
        if size > COPIED_BYTES_MAX:
            raise TxnTooCostly(
                "keydeck: the transaction's puts with ignore_value would copy more than "
                f"{COPIED_BYTES_MAX} bytes; split it"
            )
