"""Runs Txn requests against the MVCC store (spec/kv.md §8.3).

A transaction runs in four passes, so that it can only fail before its first change:

1. `Choice` evaluates the compares and chooses the branches (T9).
2. `execute` checks that each chosen operation can succeed, e.g. that its lease exists (T10).
3. `execute` makes their changes at one revision (T11).
4. If a client is waiting, `TxnResponse` builds the response from the store's history."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from kvserver.errors import Compacted, FutureRev
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.compare import Comparer
from kvserver.storage.mvcc.range_cursor import Cursor
from kvserver.storage.mvcc.range_slices import PartialResponse
from kvserver.storage.mvcc.store import Result, Store
from kvserver.wire.plain_requests import PlainTxn
from kvserver.wire.responses import DELETE_OP, PUT_OP, RANGE_OP, TXN_SUCCEEDED, op_response

PUT: Final = "request_put"
RANGE: Final = "request_range"
DELETE: Final = "request_delete_range"
TXN: Final = "request_txn"

END: Final = "end"

Path = list[tuple[str, Any]]
"""The operations that a Txn executes, as a flat list of (kind, operation) pairs. `(TXN, succeeded)`
marks the start of a Txn or nested Txn, and `(END, None)` its end. A nested structure could exceed
Python's recursion limit."""


def run_plain_txn(store: Store, request: PlainTxn, *, is_awaited: bool = True) -> Result:
    """Run a compare-and-swap of the form that Kubernetes sends: compare one key's mod revision,
    then put or delete a key. If the compare fails, optionally get a key. Hot path.

    `is_awaited` is False if no client waits for the response; the get is then skipped. Raises
    `LeaseNotFound` if the put names an unknown lease."""
    store.counters.txns += 1
    if store.index.mod_revision(request.compared) == request.mod_revision:
        if request.put is not None:
            revision, _ = store.put(request.put)
            return revision, TXN_SUCCEEDED + op_response(PUT_OP, revision, b"")
        deleted = store.delete(request.deleted)
        return store.revision, TXN_SUCCEEDED + op_response(DELETE_OP, store.revision, deleted)
    if not request.otherwise_get or not is_awaited:
        return store.revision, b""
    revision, range_body = store.get(request.otherwise_get)
    return revision, op_response(RANGE_OP, revision, range_body)


class Choice(Cursor):
    """Chooses the branches of a transaction, by evaluating its compares at the current revision. No
    compare sees the transaction's own writes (T9). Call `step` until it returns True; `path` then
    lists the operations to execute."""

    def __init__(self, store: Store, request: rpc_pb2.TxnRequest) -> None:
        self.path: Path = []
        self.changes: list[int] = []
        """For each element of `path`, the number of keys that the transaction changed before it.
        `execute` fills this list."""
        self.revision = store.revision
        self.compact_revision = store.compact_revision
        work = partial(_choose, store, store.revision, request, self.path)
        super().__init__(store, store.compact_revision, work)


def _choose(
    store: Store, revision: int, request: rpc_pb2.TxnRequest, path: Path, answer: PartialResponse
) -> Iterator[int]:
    comparer = Comparer(store, revision, answer)
    pending: Path = [(TXN, request)]  # a stack
    while pending:
        kind, operation = pending.pop()
        if kind != TXN:
            path.append((kind, operation))
            continue
        # `[:]` copies the field to a list, which is faster to iterate over than a protobuf field.
        yield from comparer.evaluate(operation.compare[:])
        path.append((TXN, comparer.holds))
        pending.append((END, None))
        branch = operation.success if comparer.holds else operation.failure
        for op in branch[::-1]:
            name = op.WhichOneof("request")
            if name is not None:
                pending.append((name, getattr(op, name)))


def execute(store: Store, choice: Choice) -> None:
    """Apply the writes in the branches that a transaction's compares have chosen.

    If an operation would fail, its `RequestError` is raised before anything changes (T10). If the
    transaction has writes, the caller must not change the store between creating `choice` and this
    call. The store's revision increases only if a key changes (M8)."""
    store.counters.txns += 1
    for kind, request in choice.path:
        if kind == PUT:
            store.check_put_against_state(request)
        elif kind == RANGE:
            check_revision(request.revision, choice.revision, choice.compact_revision)
    main = choice.revision + 1
    sub = 0  # the sub revision of the next change
    for kind, request in choice.path:
        choice.changes.append(sub)
        if kind == PUT:
            store.put_op(request, main, sub)
            sub += 1
        elif kind == DELETE:
            sub += store.delete_op(request, main, sub)
    if sub:
        assert store.revision == choice.revision
        store.revision = main


def check_revision(revision: int, newest: int, compact_revision: int) -> None:
    """Raise `FutureRev` or `Compacted` if a Range in a Txn can't read `revision` (T10)."""
    if revision > newest:
        raise FutureRev
    if revision and revision < compact_revision:
        raise Compacted
