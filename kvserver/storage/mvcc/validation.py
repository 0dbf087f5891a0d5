"""Validates KV requests before they are proposed or executed (spec/kv.md P1, K5, R1, §8.1).

The checks don't depend on the store's contents. Both branches of a Txn are checked (T5)."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from typing import Final

from kvserver.errors import (
    Code,
    DuplicateKey,
    EmptyKey,
    InvalidSortOption,
    KeyNotFound,
    LeaseProvided,
    RequestError,
    TooManyOps,
    TxnTooCostly,
    ValueProvided,
)
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.range_query import has_filters

Ops = Iterable[rpc_pb2.RequestOp]
Interval = tuple[bytes, bytes]
"""The interval [first, end) that a delete covers."""

_DESCEND: Final = rpc_pb2.RangeRequest.DESCEND
_VALUE: Final = rpc_pb2.RangeRequest.VALUE
_IN_KEY_ORDER: Final = (rpc_pb2.RangeRequest.ASCEND, rpc_pb2.RangeRequest.KEY)
_PARSED_OP_BYTES: Final = 512

NESTED_OPS_FACTOR: Final = 100
"""A Txn and its nested Txns may have at most this factor times `--max-txn-ops` operations in total,
and as many compares. The limit exists because applying a transaction blocks the event loop."""


def check_range(request: rpc_pb2.RangeRequest) -> None:
    """Raise `EmptyKey` if a Range has no key, and `InvalidSortOption` if its sort order or sort
    target is unknown (spec/kv.md R1)."""
    if not request.key:
        raise EmptyKey
    if not 0 <= request.sort_order <= _DESCEND or not 0 <= request.sort_target <= _VALUE:
        raise InvalidSortOption


def check_range_stream(request: rpc_pb2.RangeRequest) -> None:
    """Raise `RequestError` for options that RangeStream doesn't support (spec/kv.md S1)."""
    check_range(request)
    if request.sort_order and (request.sort_order, request.sort_target) != _IN_KEY_ORDER:
        raise RequestError("RangeStream does not support custom sort orders", Code.UNIMPLEMENTED)
    if has_filters(request):
        raise RequestError("RangeStream does not support revision filters", Code.UNIMPLEMENTED)


def check_put(request: rpc_pb2.PutRequest) -> None:
    """Raise `EmptyKey` if a Put has no key, `ValueProvided` if it has both a value and
    `ignore_value`, and `LeaseProvided` if it has both a lease and `ignore_lease`."""
    if not request.key:
        raise EmptyKey
    if request.ignore_value and request.value:
        raise ValueProvided
    if request.ignore_lease and request.lease:
        raise LeaseProvided


def check_delete(request: rpc_pb2.DeleteRangeRequest) -> None:
    """Raise `EmptyKey` if a DeleteRange has no key."""
    if not request.key:
        raise EmptyKey


def check_txn(request: rpc_pb2.TxnRequest, ops_max: int) -> bool:
    """Validate a transaction, and return whether it has no writes (T6). Raises `RequestError` for
    too many operations, an invalid operation or a duplicate key (T1 to T4)."""
    check = _TxnValidator(ops_max * NESTED_OPS_FACTOR)
    check.validate(request, ops_max)
    if check.changes > 1:  # look for duplicate keys
        _check_duplicate_keys(request.success)
        _check_duplicate_keys(request.failure)
    return not check.changes


def txn_parsed_bytes(request: rpc_pb2.TxnRequest) -> int:
    """Estimate the memory of a parsed transaction that has passed `check_txn`, without its keys
    and values."""
    ops = request.success[:] + request.failure[:]
    size = _PARSED_OP_BYTES * (len(request.compare) + len(ops))
    for op in ops:
        if op.HasField("request_txn"):
            size += txn_parsed_bytes(op.request_txn)
    return size


def txn_is_serializable(request: rpc_pb2.TxnRequest) -> bool:
    """Whether a read-only transaction may be answered from local state. That is the case if all its
    operations are serializable Ranges, or if it has no operations (T7)."""
    return all(
        op.request_range.serializable for ops in (request.success, request.failure) for op in ops
    )


class _TxnValidator:
    """Validates the operations in a Txn and its nested Txns, and checks that there aren't too many.
    It also counts the writes in `changes`."""

    def __init__(self, ops_max: int) -> None:
        self.changes = 0
        self._ops_max = ops_max
        self._ops_left = ops_max
        self._compares_left = ops_max
        self._open_delete_starts: list[bytes] = []
        """The start keys of the open-ended deletes (`--from-key`) that could run before the
        operation being checked."""

    def validate(self, request: rpc_pb2.TxnRequest, budget: int) -> None:
        """Validate a Txn that may have `budget` compares, and `budget` operations in each branch.
        Raises `RequestError`.

        Each nested Txn gets `budget` minus the longest of these three lists. For example, with a
        budget of 128, a Txn with 2 compares and branches of 10 and 5 operations leaves 118."""
        compares = request.compare
        success = request.success
        failure = request.failure
        count = max(len(compares), len(success), len(failure))
        self._ops_left -= len(success) + len(failure)
        self._compares_left -= len(compares)
        if count > budget:
            raise TooManyOps
        if self._ops_left < 0 or self._compares_left < 0:
            raise TxnTooCostly(
                f"keydeck: the transaction has more than {self._ops_max} nested operations or "
                "compares; split it, or raise --max-txn-ops"
            )
        for compare in compares[:]:  # iterating over a list is faster than over a protobuf field
            if not compare.key:
                raise EmptyKey
        earlier_count = len(self._open_delete_starts)
        for op in success[:]:
            self._validate_op(op, budget - count)
        # Only one branch runs, so the deletes of `success` don't affect the puts of `failure`.
        success_starts = self._open_delete_starts[earlier_count:]
        del self._open_delete_starts[earlier_count:]
        for op in failure[:]:
            self._validate_op(op, budget - count)
        self._open_delete_starts += success_starts

    def _validate_put(self, put: rpc_pb2.PutRequest) -> None:
        """Validate a put in a Txn.

        Raises `KeyNotFound` if the put sets `ignore_value` or `ignore_lease`, and an earlier
        open-ended delete in the Txn could remove its key. Such a Txn passes the duplicate-key check
        (T4), but would crash etcd members."""
        check_put(put)
        deleted = self._open_delete_starts
        if deleted and (put.ignore_value or put.ignore_lease) and put.key >= min(deleted):
            raise KeyNotFound

    def _validate_op(self, op: rpc_pb2.RequestOp, budget: int) -> None:
        kind = op.WhichOneof("request")
        if kind == "request_put":
            self._validate_put(op.request_put)
        elif kind == "request_range":
            check_range(op.request_range)
            return
        elif kind == "request_delete_range":
            delete = op.request_delete_range
            check_delete(delete)
            if delete.range_end == b"\0":
                self._open_delete_starts.append(delete.key)
        elif kind == "request_txn":
            self.validate(op.request_txn, budget)
            return
        else:
            raise KeyNotFound  # etcd's error for an empty operation (T3)
        self.changes += 1


class KeyRanges:
    """A union of key ranges, stored as sorted, disjoint intervals [first, end)."""

    def __init__(self) -> None:
        self._firsts: list[bytes] = []
        self._ends: list[bytes] = []

    def __iter__(self) -> Iterator[Interval]:
        return zip(self._firsts, self._ends, strict=True)

    def add(self, first: bytes, end: bytes) -> None:
        if first >= end:
            return
        low = bisect_left(self._ends, first)  # the first interval that doesn't end before `first`
        high = bisect_right(self._firsts, end)
        if low < high:
            first = min(first, self._firsts[low])
            end = max(end, self._ends[high - 1])
        self._firsts[low:high] = [first]
        self._ends[low:high] = [end]

    def __contains__(self, key: bytes) -> bool:
        at = bisect_right(self._firsts, key) - 1
        return at >= 0 and key < self._ends[at]


def _check_duplicate_keys(ops: Ops) -> tuple[set[bytes], KeyRanges]:
    """Return the keys that the operations may put and the intervals that they may delete. Raises
    `DuplicateKey` if a key is put twice, or both put and deleted.

    Don't reorder the checks: their order decides which transactions pass, and is etcd's (T4)."""
    direct_puts: list[bytes] = []
    deleted = KeyRanges()
    children: list[rpc_pb2.TxnRequest] = []
    for op in ops:
        kind = op.WhichOneof("request")
        if kind == "request_put":
            direct_puts.append(op.request_put.key)
        elif kind == "request_delete_range":
            deleted.add(*_deleted_by(op.request_delete_range))
        elif kind == "request_txn":
            children.append(op.request_txn)
    put: set[bytes] = set()
    for child in children:
        success_put, success_deleted = _check_duplicate_keys(child.success)
        failure_put, failure_deleted = _check_duplicate_keys(child.failure)
        child_put = success_put | failure_put
        _reject_duplicates(child_put, put, deleted)
        put |= child_put
        for interval in (*success_deleted, *failure_deleted):
            deleted.add(*interval)
    for key in direct_puts:
        _reject_duplicates((key,), put, deleted)
        put.add(key)
    return put, deleted


def _deleted_by(request: rpc_pb2.DeleteRangeRequest) -> Interval:
    """Return the key range that a delete covers, for finding keys that a Txn changes twice. As
    in etcd, a delete without an upper bound counts as an empty range (T4)."""
    key = request.key
    return key, request.range_end or key + b"\0"


def _reject_duplicates(keys: Iterable[bytes], put: set[bytes], deleted: KeyRanges) -> None:
    for key in keys:
        if key in put or key in deleted:
            raise DuplicateKey
