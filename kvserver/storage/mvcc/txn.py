"""Runs transactions: choose a branch, check all its operations, then execute them (spec/kv.md
§8.3).

Three passes, so that a transaction fails before its first change or not at all: every compare of
the chosen path against the state before (T9), every check of the chosen path in op order (T10),
then the ops in list order at one revision (T11).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from kvserver.errors import Compacted, FutureRev
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.compare import compare_holds
from kvserver.storage.mvcc.range import NEWEST, RangeQuery, range_body
from kvserver.wire.key_value import length_delimited
from kvserver.wire.plain_requests import PlainTxn
from kvserver.wire.varint import varint

if TYPE_CHECKING:
    from kvserver.storage.mvcc.store import Store

PUT: Final = "request_put"
RANGE: Final = "request_range"
DELETE: Final = "request_delete_range"
TXN: Final = "request_txn"

END: Final = "end"

Path = list[tuple[str, Any]]
"""The operations of the chosen branches in order, each with its kind. Those of a transaction are
between `(TXN, whether its compares hold)` and `(END, None)`. The list is flat, because etcd
proposes deeper transactions than Python's stack holds."""

SUCCEEDED: Final = b"\x10\x01"
EMPTY_HEADER: Final = b"\x0a\x00"
"""Present but empty, as in every nested transaction's response (H3)."""


def run_txn(store: Store, request: rpc_pb2.TxnRequest) -> bytes:
    """Apply a transaction; returns its body. The store's revision moves if anything changed."""
    path = choose(store, request)
    check(store, path)
    run = _Run(store)
    body = run.body(path)
    if run.sub:
        store.revision = run.main
    return body


def run_plain_txn(store: Store, request: PlainTxn) -> bytes:
    """The same for a plain transaction."""
    if store.index.mod_revision(request.compared) == request.mod_revision:
        if request.put is not None:
            revision, _ = store.put(request.put)
            return SUCCEEDED + _op_response(b"\x12", _header(revision))
        deleted = store.delete(request.deleted)
        return SUCCEEDED + _op_response(b"\x1a", _header(store.revision) + deleted)
    if not request.otherwise_get:
        return b""
    revision, found = store.get(request.otherwise_get)
    return _op_response(b"\x0a", _header(revision) + found)


def choose(store: Store, request: rpc_pb2.TxnRequest) -> Path:
    """T9. The lists are read before anything changes, so no compare sees this transaction."""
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


def check(store: Store, path: Path) -> None:
    """T10: the first failure in op order is the transaction's."""
    for kind, request in path:
        if kind == PUT:
            store.check_put_against_state(request)
        elif kind == RANGE:
            check_revision(store, request.revision)


def check_revision(store: Store, revision: int) -> None:
    """T10, for a Range."""
    if revision > store.revision:
        raise FutureRev
    if revision and revision < store.compact_revision:
        raise Compacted


class _Run:
    """The third pass. `sub` counts the changes so far."""

    __slots__ = ("_store", "main", "sub")

    def __init__(self, store: Store) -> None:
        self._store = store
        self.main = store.revision + 1
        self.sub = 0

    def body(self, path: Path) -> bytes:
        """A TxnResponse without its header. Each response is wrapped as a ResponseOp."""
        parts: list[bytes] = []
        size = 0
        begun: list[tuple[int, int]] = []  # of each open transaction: its first part, and `size`
        for kind, request in path:
            if kind == PUT:
                part = _op_response(b"\x12", self._put(request))
            elif kind == RANGE:
                part = _op_response(b"\x0a", self._range(request))
            elif kind == DELETE:
                part = _op_response(b"\x1a", self._delete(request))
            elif kind == TXN:
                begun.append((len(parts), size))
                part = SUCCEEDED if request else b""
            else:
                first, size_before = begun.pop()
                if begun:
                    prefix = _nested_prefix(size - size_before)
                    parts[first] = prefix + parts[first]
                    size += len(prefix)
                continue
            parts.append(part)
            size += len(part)
        return b"".join(parts)

    def _seen_revision(self) -> int:
        return self.main if self.sub else self.main - 1

    def _put(self, request: rpc_pb2.PutRequest) -> bytes:
        response = self._store.put_op(request, self.main, self.sub)
        self.sub += 1
        return _header(self.main) + response

    def _range(self, request: rpc_pb2.RangeRequest) -> bytes:
        revision = request.revision
        query = RangeQuery(request, revision if revision > 0 else NEWEST, is_past=self.sub > 0)
        self._store.counters.ranges += 1
        return _header(self._seen_revision()) + range_body(self._store, query)

    def _delete(self, request: rpc_pb2.DeleteRangeRequest) -> bytes:
        deleted, response = self._store.delete_op(request, self.main, self.sub)
        self.sub += deleted
        return _header(self._seen_revision()) + response


def _header(revision: int) -> bytes:
    """H3: a sub-response's header holds only the revision."""
    return length_delimited(b"\x0a", b"\x18" + varint(revision))


def _op_response(tag: bytes, response: bytes) -> bytes:
    """One of the `responses` of a TxnResponse; `tag` is of its field in ResponseOp."""
    return length_delimited(b"\x1a", length_delimited(tag, response))


def _nested_prefix(body_bytes: int) -> bytes:
    """What precedes the body of a nested transaction's response."""
    inner = b"\x22" + varint(len(EMPTY_HEADER) + body_bytes) + EMPTY_HEADER
    return b"\x1a" + varint(len(inner) + body_bytes) + inner
