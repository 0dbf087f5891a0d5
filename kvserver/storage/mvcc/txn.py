"""Runs Txn requests against the MVCC store (spec/kv.md §8.3).

A transaction runs in three passes, so that it can only fail before its first change. The first pass
evaluates the compares and chooses the branches (T9). The second checks the chosen operations (T10).
The third executes them in order, at one revision (T11)."""

from __future__ import annotations

from typing import Any, Final

from kvserver.errors import Compacted, FutureRev
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.compare import compare_holds
from kvserver.storage.mvcc.range_cursor import RangeCursor
from kvserver.storage.mvcc.range_query import NEWEST, RangeQuery
from kvserver.storage.mvcc.store import Result, Store
from kvserver.wire.plain_requests import PlainTxn
from kvserver.wire.responses import (
    DELETE_OP,
    PUT_OP,
    RANGE_OP,
    TXN_SUCCEEDED,
    nested_txn_prefix,
    op_response,
)

PUT: Final = "request_put"
RANGE: Final = "request_range"
DELETE: Final = "request_delete_range"
TXN: Final = "request_txn"

END: Final = "end"

Path = list[tuple[str, Any]]
"""The operations that a Txn executes, as a flat list of (kind, operation) pairs. `(TXN, succeeded)`
marks the start of a Txn or nested Txn, and `(END, None)` its end. A nested structure could exceed
Python's recursion limit."""


def run_txn(store: Store, request: rpc_pb2.TxnRequest | PlainTxn) -> Result:
    """Run a transaction. The store's revision only increases if the transaction changes a key
    (M8)."""
    store.counters.txns += 1
    if isinstance(request, PlainTxn):
        body = _run_plain(store, request)
    else:
        path = _choose(store, request)
        _check(store, path)
        body = _execute(store, path)
    return store.revision, body


def _run_plain(store: Store, request: PlainTxn) -> bytes:
    if store.index.mod_revision(request.compared) == request.mod_revision:
        if request.put is not None:
            revision, _ = store.put(request.put)
            return TXN_SUCCEEDED + op_response(PUT_OP, revision, b"")
        deleted = store.delete(request.deleted)
        return TXN_SUCCEEDED + op_response(DELETE_OP, store.revision, deleted)
    if not request.otherwise_get:
        return b""
    revision, found = store.get(request.otherwise_get)
    return op_response(RANGE_OP, revision, found)


def _choose(store: Store, request: rpc_pb2.TxnRequest) -> Path:
    """Evaluate all compares and return the chosen operations. This happens before any change, so no
    compare sees the transaction's own writes (T9)."""
    path: Path = []
    pending: Path = [(TXN, request)]  # the next one is the last
    while pending:
        kind, operation = pending.pop()
        if kind != TXN:
            path.append((kind, operation))
            continue
        succeeded = True
        # Copied: the end of a repeated field is a slow exception.
        for compare in operation.compare[:]:
            if not compare_holds(store, compare):
                succeeded = False
                break
        path.append((TXN, succeeded))
        pending.append((END, None))
        for op in operation.success[::-1] if succeeded else operation.failure[::-1]:
            name = op.WhichOneof("request")
            if name is not None:
                pending.append((name, getattr(op, name)))
    return path


def _check(store: Store, path: Path) -> None:
    """Check the operations that a Txn will execute against the store's contents. Raise the error of
    the first operation that would fail (T10)."""
    for kind, request in path:
        if kind == PUT:
            store.check_put_against_state(request)
        elif kind == RANGE:
            check_revision(store, request.revision)


def check_revision(store: Store, revision: int) -> None:
    """Raise an error if a Range in a transaction can't read `revision` (T10)."""
    if revision > store.revision:
        raise FutureRev
    if revision and revision < store.compact_revision:
        raise Compacted


def _execute(store: Store, path: Path) -> bytes:
    """Execute the operations (T11). Returns a TxnResponse without its header."""
    main, sub = store.revision + 1, 0  # of the next change
    parts: list[bytes] = []
    size = 0
    open_txns: list[tuple[int, int]] = []  # of each open transaction: its first part, and `size`
    for kind, request in path:
        if kind == PUT:
            part = op_response(PUT_OP, main, store.put_op(request, main, sub))
            sub += 1
        elif kind == RANGE:
            revision = request.revision if request.revision > 0 else NEWEST
            _, found = RangeCursor(store, RangeQuery(request, revision, is_past=sub > 0)).result()
            part = op_response(RANGE_OP, main if sub else main - 1, found)
        elif kind == DELETE:
            deleted, response = store.delete_op(request, main, sub)
            sub += deleted
            part = op_response(DELETE_OP, main if sub else main - 1, response)
        elif kind == TXN:
            open_txns.append((len(parts), size))
            part = TXN_SUCCEEDED if request else b""
        else:
            first, size_before = open_txns.pop()
            if open_txns:
                prefix = nested_txn_prefix(size - size_before)
                parts[first] = prefix + parts[first]
                size += len(prefix)
            continue
        parts.append(part)
        size += len(part)
    if sub:
        store.revision = main
    return b"".join(parts)
