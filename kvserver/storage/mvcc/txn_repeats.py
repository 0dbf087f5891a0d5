"""Limits the data that the overlapping reads of a transaction repeat in its response.

A transaction can return all the data once, as a Range can. But a kilobyte of overlapping reads
could ask for more than the member's memory. A transaction that writes must be refused before it is
proposed, because all members apply it afterwards. So its reads are first run without keeping their
results."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from kvserver.errors import ResponseTooLarge
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.range_cursor import Cursor
from kvserver.storage.mvcc.range_query import RangeQuery, interval_end
from kvserver.storage.mvcc.range_slices import PartialResponse, slices
from kvserver.storage.mvcc.store import Store
from kvserver.storage.mvcc.txn import DELETE, PUT, RANGE, TXN, Path

READ_OVERHEAD_MICROSECONDS: Final = 50
"""The estimated microseconds that a read takes in addition to those for its keys."""
SMALL_BYTES: Final = 4 * 1024
"""Results up to this size don't count as repeated data."""


class RepeatedBytes:
    """Counts the bytes that overlapping reads repeat in one response."""

    def __init__(self) -> None:
        self._reads: list[tuple[RangeQuery, int]] = []
        self._total = 0

    def add(self, query: RangeQuery, size_bytes: int) -> int:
        """Count a read, and return the repeated bytes so far."""
        if size_bytes > SMALL_BYTES:
            overlapping = sum([size for earlier, size in self._reads if earlier.overlaps(query)])
            self._total += min(size_bytes, overlapping)
            self._reads.append((query, size_bytes))
        return self._total


def read_of(kind: str, request: Any) -> rpc_pb2.RangeRequest | None:
    """Return the Range that yields the records of an operation's response, if there are any."""
    if kind == RANGE:
        read: rpc_pb2.RangeRequest = request
        return read
    if kind not in (PUT, DELETE) or not request.prev_kv:
        return None
    range_end = request.range_end if kind == DELETE else b""
    return rpc_pb2.RangeRequest(key=request.key, range_end=range_end)


def branches_that_may_repeat(
    store: Store, request: rpc_pb2.TxnRequest, record_bytes_max: int
) -> list[Path]:
    """Return the operations of each branch that `measure_repeats` must check. Most transactions
    have no such branch. A branch includes both branches of its nested transactions."""
    records_max = store.limits.repeated_response_bytes_max // max(record_bytes_max, 1)
    branches: list[Path] = []
    for branch in (request.success, request.failure):
        if len(branch) == 0:
            continue
        operations = _flattened(branch[:])
        reads: list[rpc_pb2.RangeRequest] = []
        for kind, operation in operations:
            read = read_of(kind, operation)
            if read is not None and not read.count_only:
                reads.append(read)
        if _overlap(reads) and _may_exceed(store, reads, len(operations), records_max):
            branches.append(operations)
    return branches


def _flattened(branch: list[Any]) -> Path:
    operations: Path = []
    pending = branch[::-1]  # a stack
    while pending:
        op = pending.pop()
        kind = op.WhichOneof("request")
        if kind == TXN:
            pending += op.request_txn.failure[::-1] + op.request_txn.success[::-1]
        elif kind is not None:
            operations.append((kind, getattr(op, kind)))
    return operations


def _overlap(reads: list[rpc_pb2.RangeRequest]) -> bool:
    if len(reads) < 2:
        return False
    intervals = sorted([(read.key, read.range_end) for read in reads])
    for position in range(1, len(intervals)):
        key, range_end = intervals[position - 1]
        end = interval_end(key, range_end)
        if end is None or intervals[position][0] < end:
            return True
    return False


def _may_exceed(
    store: Store, reads: list[rpc_pb2.RangeRequest], puts_max: int, records_max: int
) -> bool:
    """Whether the reads may return more than `records_max` records."""
    records = 0
    for read in reads:
        if not read.range_end:
            records += 1
        elif read.limit > 0:
            records += read.limit
        elif read.revision > 0:
            return True
        else:
            end = interval_end(read.key, read.range_end)
            records += store.index.live.count(read.key, end) + puts_max
        if records > records_max:
            return True
    return False


def measure_repeats(store: Store, branches: list[Path]) -> Cursor:
    """Return a cursor whose `step` raises `ResponseTooLarge` if a branch would repeat too much data
    at the current revision."""
    work = partial(_measure, store, branches, store.compact_revision, store.revision)
    return Cursor(store, store.compact_revision, work)


def _measure(
    store: Store, branches: list[Path], oldest: int, newest: int, answer: PartialResponse
) -> Iterator[int]:
    for operations in branches:
        repeats = RepeatedBytes()
        puts: list[tuple[bytes, int]] = []  # the key and size of each put, which later reads see
        for kind, request in operations:
            read = read_of(kind, request)
            if read is not None and not read.count_only:
                is_historical = max(oldest, 1) <= read.revision <= newest
                query = RangeQuery(read, read.revision if is_historical else newest)
                yield READ_OVERHEAD_MICROSECONDS + len(puts) // 10
                size = 0 if is_historical else _size_of_puts(puts, query)
                answer.reset(is_deleted=False)
                answer.held_bytes = 0
                for cost in slices(store, query, answer):
                    size += _discard_records(answer)
                    yield cost
                if repeats.add(query, size) > store.limits.repeated_response_bytes_max:
                    raise ResponseTooLarge
            if kind == PUT:
                puts.append((request.key, request.ByteSize()))


def _size_of_puts(puts: list[tuple[bytes, int]], query: RangeQuery) -> int:
    total = 0
    for key, size in puts:
        if query.key <= key and (query.end is None or key < query.end):
            total += len(key) if query.keys_only else size
    return total


def _discard_records(answer: PartialResponse) -> int:
    """Free the records that a read has collected, and return their size."""
    size = answer.size_bytes()
    answer.parts = []
    answer.final_parts = 0
    answer.held_bytes = max(answer.held_bytes - size, 0)
    return size
