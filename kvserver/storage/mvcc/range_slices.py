"""Runs a Range request in short pieces of work (*slices*), so that it doesn't block the event loop.

A Range has three phases (spec/kv.md R9):

1. Collect *revision keys* from the key index, one batch (*page*) at a time. A revision key
   identifies a stored KeyValue (a *record*) in the backend.
2. Filter and sort the revision keys, and apply the limit.
3. Fetch the records, and encode them.

Most functions here are generators. After each slice, they yield its *cost*: the estimated duration
in microseconds. `RangeCursor` adds up the costs to decide when to let other requests run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Any, Final

from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.index import Page
from kvserver.storage.mvcc.range_query import RangeQuery
from kvserver.storage.mvcc.revision import (
    RevisionKey,
    main_of,
)
from kvserver.storage.mvcc.store import Store
from kvserver.wire.key_value import (
    create_revision_of,
    decode_kv,
    encode_kv,
    without_value,
)
from kvserver.wire.responses import prev_kvs, range_kvs_parts

FETCH_BYTES: Final = 1_000_000
"""The approximate total size of the records that a Range reads from the backend at a time."""
BYTES_PER_MICROSECOND: Final = 2000
ROW_BYTES: Final = 150
"""The memory for each key while a Range sorts or filters."""
REVISION_BYTES: Final = 72
"""The memory for each key in a list of revision keys."""
UNJOINED_PARTS_MAX: Final = 1200
"""If a Range response consists of more byte strings than this, they are concatenated to make
sending faster."""

_KEY: Final = rpc_pb2.RangeRequest.KEY
_MOD: Final = rpc_pb2.RangeRequest.MOD
_VALUE: Final = rpc_pb2.RangeRequest.VALUE
_SORT_FIELDS: Final[dict[int, Callable[[bytes], int | bytes]]] = {
    rpc_pb2.RangeRequest.VERSION: lambda record: decode_kv(record).version,
    rpc_pb2.RangeRequest.CREATE: create_revision_of,
    rpc_pb2.RangeRequest.VALUE: lambda record: decode_kv(record).value,
}
"""For each sort target except KEY and MOD, a function that extracts that field from a record."""
_field_of: Final = itemgetter(0)

Row = tuple[Any, RevisionKey]
"""One key to sort, as (value of the field to sort by, revision key)."""


class PartialResponse:
    """The response of a read, as far as it has been built."""

    def __init__(self) -> None:
        self.held_bytes = 0
        """The estimated memory that the read holds so far. `reset` doesn't clear this number."""
        self.reset(is_deleted=False)

    def reset(self, *, is_deleted: bool) -> None:
        """Clear the result for the next operation. With `is_deleted`, records will be encoded as
        the `prev_kvs` of a DeleteRange."""
        self.is_deleted = is_deleted
        self.count = 0
        self.parts: list[bytes] = []
        """The encoded `kvs` field of the RangeResponse, as a list of byte strings."""
        self.kv_count = 0
        """The number of key-value pairs that are encoded in the response so far."""
        self.final_parts = 0
        """The number of byte strings at the start of `parts` that won't be concatenated again."""
        self.more = False
        self.upcoming: list[RevisionKey] = []
        """The revision keys of the records to preload from disk before the Range continues."""

    def size_bytes(self) -> int:
        return sum(map(len, self.parts))


def slices(store: Store, query: RangeQuery, answer: PartialResponse) -> Iterator[int]:
    """Run a Range and fill `answer`. Yield the estimated microseconds of each piece of work."""
    is_in_key_order = query.target == _KEY and not query.descends
    if query.keys_only and is_in_key_order and query.filters is None and not query.count_only:
        yield from _list_keys(store, query, answer)
        return
    revisions: list[RevisionKey] = []
    yield from select(store, query, revisions, answer)
    for records in fetch(store, revisions, answer):
        size = sum(map(len, records))
        cost = len(records) + size // BYTES_PER_MICROSECOND
        if query.keys_only:
            records[:] = without_values(records, query)
            size = sum(map(len, records))
        answer.held_bytes += size
        _encode(store, records, answer)
        records.clear()
        yield cost


def _list_keys(store: Store, query: RangeQuery, answer: PartialResponse) -> Iterator[int]:
    """Answer with `keys_only` from the key index. Only the records of keys that have changed since
    the query's revision are read."""
    yield from count(store, query, answer)
    keys_left = min(answer.count, query.limit) if query.limit else answer.count
    answer.more = keys_left < answer.count
    key: bytes | None = query.key
    while keys_left and key is not None:
        page_keys = min(max(keys_left, store.limits.page_keys_min), store.limits.page_keys_max)
        page, next_key = page_of(store, query, key, page_keys)
        del page[keys_left:]
        keys_left -= len(page)
        puts = store.index.newest_puts(key, next_key or query.end)
        key = next_key
        answer.held_bytes += ROW_BYTES * len(puts)
        replaced = [revision for revision in page if revision not in puts]
        # The index describes only a key's newest put. Read the records of the replaced puts.
        position = 0
        for records in fetch(store, replaced, answer):
            cost = 2 * cost_of(records)
            for record in without_values(records, query):
                kv = decode_kv(record)
                puts[replaced[position]] = kv.key, kv.create_revision, kv.version
                answer.held_bytes += len(record)
                position += 1
            records.clear()
            yield cost
        encoded = []
        size = 0
        for revision in page:
            name, create_revision, version = puts[revision]
            encoded.append(encode_kv(name, create_revision, main_of(revision), version, b"", 0))
            size += len(encoded[-1])
            if size >= FETCH_BYTES or revision is page[-1]:
                answer.held_bytes += size
                _encode(store, encoded, answer)
                yield cost_of(encoded)
                encoded = []
                size = 0
        answer.held_bytes -= ROW_BYTES * (len(puts) - len(replaced))
        yield store.limits.page_keys_min


def without_values(records: list[bytes], query: RangeQuery) -> list[bytes]:
    """Strip records for `keys_only`. As in etcd 3.7, the lease is removed too, unless the query
    sorts by value (R11)."""
    keeps_lease = query.target == _VALUE
    return [without_value(record, keeps_lease) for record in records]


def select(
    store: Store, query: RangeQuery, revisions: list[RevisionKey], answer: PartialResponse
) -> Iterator[int]:
    """Fill `revisions` with the revision keys of the response's records, in their final order."""
    yield from _collect(store, query, revisions, answer)
    if query.target == _KEY and query.descends:
        revisions.reverse()
    if query.target != _KEY or query.filters is not None:
        yield from _filter_and_sort(store, query, revisions, answer)
    if query.limit and len(revisions) > query.limit:
        answer.more = True
        del revisions[query.limit :]


def cost_of(records: list[bytes]) -> int:
    """Return the estimated microseconds that it took to read `records`."""
    return len(records) + sum(map(len, records)) // BYTES_PER_MICROSECOND


def _collect(
    store: Store, query: RangeQuery, revisions: list[RevisionKey], answer: PartialResponse
) -> Iterator[int]:
    """Count the keys in the query's range into `answer.count`. Append the revision keys of the
    records that the query needs to `revisions`."""
    index = store.index
    key = query.key
    end = query.end
    if query.count_only or not query.reads_newest(store.revision) or index.pending_count(key, end):
        yield from count(store, query, answer)
        if answer.count and not query.count_only:
            yield from _collect_pages(store, query, query.key, revisions, answer)
        return
    keys_needed = index.live.count(key, end)
    answer.count = keys_needed
    if query.wants_last and keys_needed > query.limit + 1:
        # Skip to the last `limit + 1` keys. The extra key makes `select` set `answer.more`.
        key = index.live.skip(key, end, keys_needed - query.limit - 1) or key
        keys_needed = query.limit + 1
    elif query.keys_needed is not None:
        keys_needed = min(keys_needed, query.keys_needed)
    page, resume_key = index.page(key, end, min(keys_needed, store.limits.page_keys_max))
    revisions += page
    yield len(page) // 2
    if resume_key is not None and keys_needed > store.limits.page_keys_max:
        yield from _collect_pages(store, query, resume_key, revisions, answer)


def _collect_pages(
    store: Store,
    query: RangeQuery,
    key: bytes,
    revisions: list[RevisionKey],
    answer: PartialResponse,
) -> Iterator[int]:
    """Read the key index from `key` on, and append each key's revision key to `revisions`. Stop
    when the query has all the keys it needs."""
    resume_key: bytes | None = key
    keys_needed = query.keys_needed
    while resume_key is not None and (keys_needed is None or len(revisions) < keys_needed):
        limit = store.limits.page_keys_max
        if keys_needed is not None:
            limit = min(limit, max(keys_needed - len(revisions), store.limits.page_keys_min))
        page, resume_key = page_of(store, query, resume_key, limit)
        revisions += page
        if query.wants_last:
            del revisions[: -query.limit - 1]
        else:
            answer.held_bytes += REVISION_BYTES * len(page)
        yield len(page) if resume_key is None else limit
    if keys_needed is not None:
        del revisions[keys_needed:]


def page_of(store: Store, query: RangeQuery, key: bytes, limit: int) -> Page:
    """Read about `limit` keys of the query's range from the key index, starting at `key`. Return
    their revision keys, and the key at which to continue."""
    if query.reads_newest(store.revision):
        return store.index.page(key, query.end, limit)
    return store.index.page_at(key, query.end, limit, query.bound)


def count(store: Store, query: RangeQuery, answer: PartialResponse) -> Iterator[int]:
    """Set `answer.count` to the number of keys in the query's range (R4).

    The key index can usually count without a scan. The keys are scanned if the store has changed
    since the state that the query reads, and one of these is true:

    - The index no longer remembers all key creations and deletions since then.
    - The query follows a write in the same transaction (`query.sub`)."""
    index = store.index
    if query.reads_newest(store.revision):
        answer.count = index.count(query.key, query.end)
        return
    known_count = None if query.sub else index.count_at(query.revision, query.key, query.end)
    if known_count is not None:
        answer.count = known_count
        return
    key: bytes | None = query.key
    while key is not None:
        page, key = index.page_at(key, query.end, store.limits.page_keys_max, query.bound)
        answer.count += len(page)
        yield len(page) if key is None else store.limits.page_keys_max


def fetch(
    store: Store, revisions: list[RevisionKey], answer: PartialResponse, size: int = 0
) -> Iterator[list[bytes]]:
    """Yield the records for `revisions` in lists of limited size. The first list has at most `size`
    records, by default `first_fetch_records`. An empty list means that the caller must preload the
    records in `answer.upcoming`.

    The caller must clear each list before its own next `yield`. Otherwise many paused reads
    could hold unlimited memory, because these records don't count against the memory budget."""
    backend = store.backend
    position = 0
    size = size or store.limits.first_fetch_records
    total = len(revisions)
    while position < total:
        if backend.reads_ahead:
            answer.upcoming = revisions[position : position + size]
            yield []
        records: list[bytes] = []
        stop = min(position + size, total)
        size_bytes = 0
        while position < stop and size_bytes < 2 * FETCH_BYTES:
            batch = backend.get_many(
                revisions[position : min(position + store.limits.records_at_once, stop)]
            )
            records += batch
            position += len(batch)
            if position < total:  # the size matters only if more records follow
                size_bytes += sum(map(len, batch))
            batch.clear()
        average_bytes = size_bytes // len(records) + 1
        size = max(1, min(size * 4, FETCH_BYTES // average_bytes))
        yield records


def _filter_and_sort(
    store: Store, query: RangeQuery, revisions: list[RevisionKey], answer: PartialResponse
) -> Iterator[int]:
    """Filter and sort `revisions` in place. Ties keep their order, also when descending (R8). With
    a limit, only the rows that can still be in the response are kept."""
    # One large sort would block the event loop, so short runs are sorted and then merged.
    runs: list[list[Row]] = [[]]
    rows_needed = query.limit + 1 if query.limit else None
    for rows, cost in _rows(store, query, revisions, answer):
        if len(runs[-1]) >= store.limits.sorted_at_once:
            runs.append([])
        run = runs[-1]
        run += rows
        answer.held_bytes += ROW_BYTES * len(rows)
        is_far_over_limit = rows_needed is not None and len(run) > 2 * rows_needed
        if len(run) >= store.limits.sorted_at_once or is_far_over_limit:
            run.sort(key=_field_of, reverse=query.descends)
            cost += len(run) // 4
            runs[-1] = run[:rows_needed]
        yield cost
    runs[-1].sort(key=_field_of, reverse=query.descends)
    merged = iter(
        runs[0] if len(runs) == 1 else merge(*runs, key=_field_of, reverse=query.descends)
    )
    revisions.clear()
    while page := list(islice(merged, store.limits.page_keys_max)):
        revisions += [revision for _, revision in page]
        yield len(page)


def _rows(
    store: Store, query: RangeQuery, revisions: list[RevisionKey], answer: PartialResponse
) -> Iterator[tuple[list[Row], int]]:
    """Yield the rows that pass the filters, some at a time, with their cost in microseconds."""
    filters = query.filters
    field = _SORT_FIELDS.get(query.target)
    by_mod = query.target == _MOD
    for first in range(0, len(revisions), store.limits.page_keys_max):
        page = revisions[first : first + store.limits.page_keys_max]
        cost = len(page) // 2
        if filters is not None:
            page = [revision for revision in page if filters.accepts_mod_revision(revision)]
        if field is None and (filters is None or not filters.need_record):
            yield [(main_of(revision) if by_mod else 0, revision) for revision in page], cost
            continue
        yield [], cost
        position = 0
        for records in fetch(store, page, answer):
            rows = _rows_of(records, page[position : position + len(records)], query)
            position += len(records)
            if query.target == _VALUE:
                answer.held_bytes += sum(map(len, records))
            cost = 2 * cost_of(records)
            records.clear()
            yield rows, cost


def _rows_of(records: list[bytes], revisions: list[RevisionKey], query: RangeQuery) -> list[Row]:
    filters = query.filters
    field = _SORT_FIELDS.get(query.target)
    rows: list[Row] = []
    for record, revision in zip(records, revisions, strict=True):
        if filters is not None and not filters.accepts_create_revision(record):
            continue
        if field is not None:
            rows.append((field(record), revision))
        else:
            rows.append((main_of(revision) if query.target == _MOD else 0, revision))
    return rows


def _encode(store: Store, records: list[bytes], answer: PartialResponse) -> None:
    answer.kv_count += len(records)
    parts = answer.parts
    if answer.is_deleted:
        parts.append(prev_kvs(records))
    else:
        parts += range_kvs_parts(records)
    # Join the parts in batches, because joining 100 MB at the end would block the event loop.
    if len(parts) - answer.final_parts > UNJOINED_PARTS_MAX:
        # `fetch` returns few records at a time if they are large. Don't copy large records.
        if len(records) >= store.limits.first_fetch_records:
            parts[answer.final_parts :] = [b"".join(parts[answer.final_parts :])]
        answer.final_parts = len(parts)
