"""Builds the response of a write or a transaction after it has been executed, in steps.

Such a response can be large, because it may contain ranges and previous values. So applying a
request only makes its changes. Afterwards, the member with the waiting client reads the response
from the store's history. Each operation sees the changes of the earlier operations in its
transaction, but not those of later operations (spec/kv.md T11)."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from kvserver.errors import ResponseTooLarge, Timeout
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.range_cursor import LARGE_BYTES, Cursor
from kvserver.storage.mvcc.range_query import RangeQuery
from kvserver.storage.mvcc.range_slices import PartialResponse, slices
from kvserver.storage.mvcc.store import Store
from kvserver.storage.mvcc.txn import DELETE, END, PUT, RANGE, TXN, Choice, Path
from kvserver.storage.mvcc.txn_repeats import READ_OVERHEAD_MICROSECONDS, RepeatedBytes, read_of
from kvserver.wire.responses import (
    DELETE_OP,
    PUT_OP,
    RANGE_OP,
    TXN_SUCCEEDED,
    delete_response,
    nested_txn_prefix,
    op_response_prefix,
    range_summary,
)

GROWTH_FACTOR: Final = 2
"""A transaction that has changed keys may repeat this many times the usual amount of data. It was
measured before it was proposed, but other writes may have enlarged its response since."""


class TxnResponse(Cursor):
    """Builds the response of a write or transaction that was already executed, in steps.

    If overlapping reads return too many bytes more than once, `step` raises `ResponseTooLarge`. For
    a transaction that has changed keys, it raises `Timeout`, which clients don't take for a
    refusal."""

    def __init__(
        self, store: Store, path: Path, changes: list[int], before: int, oldest: int
    ) -> None:
        # `path` lists the executed operations, and `changes[n]` is the number of changes made
        # before `path[n]`. `before` is the store's revision before the operations ran. `oldest` is
        # the oldest revision that they may read.
        super().__init__(store, oldest, partial(_respond, store, path, changes, before))

    def response(self, header: bytes) -> list[bytes]:
        """Return the encoded response after `header`, in parts if it is large."""
        # `reply_or_join` expects the records in the middle parts, so the last part is empty.
        parts = [header + self.answer.parts[0], *self.answer.parts[1:], b""]
        return parts if sum(map(len, parts)) >= LARGE_BYTES else [b"".join(parts)]


def txn_response(store: Store, choice: Choice) -> TxnResponse:
    """Return a cursor that builds a transaction's response. Call this right after `execute`."""
    return TxnResponse(store, choice.path, choice.changes, choice.revision, choice.compact_revision)


def write_response(store: Store, request: Any, body: bytes) -> TxnResponse:
    """Return a cursor that builds the response of a Put or DeleteRange with `prev_kv`. Call this
    right after the store has applied the request. `body` is the response that the store
    returned."""
    kind = PUT
    changes = 1
    if isinstance(request, rpc_pb2.DeleteRangeRequest):
        kind = DELETE
        changes = rpc_pb2.DeleteRangeResponse.FromString(body).deleted
    before = store.revision - 1
    return TxnResponse(store, [(kind, request)], [0, changes], before, before)


def conflict_response(store: Store, key: bytes) -> TxnResponse:
    """Return a cursor that builds the response of a `PlainTxn` whose compare has just failed. The
    response has the current value of `key`."""
    path: Path = [(TXN, False), (RANGE, rpc_pb2.RangeRequest(key=key)), (END, None)]
    return TxnResponse(store, path, [0, 0, 0], store.revision, store.revision)


def _respond(
    store: Store, path: Path, changes: list[int], before: int, answer: PartialResponse
) -> Iterator[int]:
    """Encode the response into `answer.parts`. Yield the estimated microseconds of each piece.

    `changes[n]` is the number of changes that were made before the operation `path[n]`. `before` is
    the store's revision before the first operation."""
    parts: list[bytes] = []
    repeats = RepeatedBytes()
    has_written = changes[-1] > 0
    repeats_max = store.limits.repeated_response_bytes_max * (GROWTH_FACTOR if has_written else 1)
    size = 0
    # For each open transaction: the index of its first part, and `size` when it began.
    open_txns: list[tuple[int, int]] = []
    for position, (kind, request) in enumerate(path):
        if kind == TXN:
            open_txns.append((len(parts), size))
            has_succeeded = request  # for TXN, the path holds the result of the compares
            parts.append(TXN_SUCCEEDED if has_succeeded else b"")
            size += len(parts[-1])
            continue
        if kind == END:
            first, size_before = open_txns.pop()
            if open_txns:
                prefix = nested_txn_prefix(size - size_before)
                parts[first] = prefix + parts[first]
                size += len(prefix)
            continue
        earlier_changes = changes[position]
        own_changes = changes[position + 1] - changes[position]
        answer.reset(is_deleted=kind == DELETE)
        answer.held_bytes = size  # earlier operations have freed their memory for sorting
        read = read_of(kind, request) if kind == RANGE or own_changes else None
        read_bytes = 0
        if read is not None:
            if read.revision > 0:
                query = RangeQuery(read, read.revision)
            elif earlier_changes and earlier_changes == changes[-1]:
                # All changes precede this operation, so read at the revision that they created.
                query = RangeQuery(read, before + 1)
            else:
                # Read the revision `before`, plus the changes of the earlier operations.
                query = RangeQuery(read, before, earlier_changes)
            yield READ_OVERHEAD_MICROSECONDS
            yield from slices(store, query, answer)
            read_bytes = answer.size_bytes()
            if repeats.add(query, read_bytes) > repeats_max:
                raise Timeout() if has_written else ResponseTooLarge()
        if kind == RANGE:
            store.counters.ranges += 1
            tag = RANGE_OP
            head = b""
            tail = range_summary(answer.more, answer.count)
        elif kind == DELETE:
            tag = DELETE_OP
            head = delete_response(own_changes)
            tail = b""
        else:  # `prev_kv` has the field number of a Range's `kvs`
            tag = PUT_OP
            head = b""
            tail = b""
        if open_txns:
            revision = before + 1 if earlier_changes or own_changes else before
            op_bytes = len(head) + read_bytes + len(tail)
            head = op_response_prefix(tag, revision, op_bytes) + head
        parts.append(head)
        parts.extend(answer.parts)
        parts.append(tail)
        size += len(head) + read_bytes + len(tail)
    answer.parts = parts
