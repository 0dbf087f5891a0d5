"""Generators that execute a Range request in small pieces.

A Range collects keys in key order, then filters, sorts, truncates and encodes them (spec/kv.md R9).
After each piece of work, a generator yields its estimated duration in microseconds. `RangeCursor`
adds up the durations to decide when to let other requests run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.index import Page
from kvserver.storage.mvcc.range_query import RangeQuery
from kvserver.storage.mvcc.revision import (
    RevisionKey,
    bound_after,
    main_of,
)
from kvserver.storage.mvcc.store import Store
from kvserver.wire.key_value import (
    create_revision_of,
    decode_kv,
    without_value,
)
from kvserver.wire.responses import range_kvs_parts

PAGE_KEYS: Final = 2000
"""The maximum number of keys that a Range reads from the key index at a time."""
PAGE_KEYS_MIN: Final = 200
"""The minimum number of keys to examine at a time when searching the key index. At a past revision,
many of them may not have existed."""
FETCH_RECORDS_MIN: Final = 250
FETCH_BYTES: Final = 1_000_000
"""The approximate total size of the records that a Range reads from the backend at a time."""
FETCH_COST_MIN: Final = 250
"""The minimum estimated time, in microseconds, of one read of records from the backend."""
UNJOINED_PARTS_MAX: Final = 1200
"""If a Range response consists of more byte strings than this, they are concatenated to make
sending faster."""

_KEY: Final = rpc_pb2.RangeRequest.KEY
_MOD: Final = rpc_pb2.RangeRequest.MOD
_VALUE: Final = rpc_pb2.RangeRequest.VALUE
SORT_FIELDS: Final[dict[int, Callable[[bytes], int | bytes]]] = {
    rpc_pb2.RangeRequest.VERSION: lambda record: decode_kv(record).version,
    rpc_pb2.RangeRequest.CREATE: create_revision_of,
    rpc_pb2.RangeRequest.MOD: lambda record: decode_kv(record).mod_revision,
    rpc_pb2.RangeRequest.VALUE: lambda record: decode_kv(record).value,
}
"""For each sort target except KEY, a function that extracts that field from a record."""
_BY_REVISION_KEY: Final = frozenset({_KEY, _MOD})
"""The sort targets that only need the revision key, not the record."""


class Answer:
    """The partial result of a Range."""

    __slots__ = ("count", "final_parts", "kv_count", "more", "parts", "upcoming")

    def __init__(self) -> None:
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


def slices(store: Store, query: RangeQuery, answer: Answer) -> Iterator[int]:
    """Run a Range and fill `answer`. Yield the estimated microseconds of each piece of work."""
    revisions: list[RevisionKey] = []
    yield from _collect(store, query, revisions, answer)
    if query.count_only:
        return
    filters = query.filters
    if filters is not None:
        revisions = [revision for revision in revisions if filters.pass_revision(revision)]
    if query.target not in _BY_REVISION_KEY or (filters is not None and filters.need_record):
        yield from _encode_by_record(store, query, revisions, answer)
        return
    if query.target == _MOD:
        # A stable sort by main only, so ties stay in key order, also when descending (R8).
        revisions.sort(key=main_of, reverse=query.descends)
    elif query.descends:
        revisions.reverse()
    if query.limit and len(revisions) > query.limit:
        answer.more = True
        del revisions[query.limit :]
    for records in _fetch(store, revisions, answer):
        _encode(query, records, answer)
        yield max(len(records), FETCH_COST_MIN)


def count(store: Store, query: RangeQuery) -> int:
    """Return the number of keys in the query's key range (R4), computed in one call."""
    answer = Answer()
    for _ in _count(store, query, answer):
        pass
    return answer.count


def _collect(
    store: Store, query: RangeQuery, revisions: list[RevisionKey], answer: Answer
) -> Iterator[int]:
    """Count the keys in the query's range into `answer.count`. Append the revision keys of the
    records that the query needs to `revisions`."""
    index = store.index
    key, end = query.key, query.end
    if query.count_only or not query.reads_newest(store.revision) or index.pending_count(key, end):
        yield from _count(store, query, answer)
        if answer.count and not query.count_only:
            yield from _walk(store, query, query.key, revisions)
        return
    keys_needed = answer.count = index.live.count(key, end)
    if query.wants_last and keys_needed > query.limit + 1:
        key = index.live.skip(key, end, keys_needed - query.limit - 1) or key
        keys_needed = query.limit + 1
    elif query.keys_needed is not None:
        keys_needed = min(keys_needed, query.keys_needed)
    page, following = index.page(key, end, min(keys_needed, PAGE_KEYS))
    revisions += page
    if following is not None and keys_needed > PAGE_KEYS:
        yield PAGE_KEYS // 2
        yield from _walk(store, query, following, revisions)


def _walk(
    store: Store, query: RangeQuery, key: bytes, revisions: list[RevisionKey]
) -> Iterator[int]:
    """Read the key index from `key` on, and append each key's revision key to `revisions`. Stop
    when the query has all the keys it needs."""
    following: bytes | None = key
    keys_needed = query.keys_needed
    while following is not None and (keys_needed is None or len(revisions) < keys_needed):
        limit = PAGE_KEYS
        if keys_needed is not None:
            limit = min(limit, max(keys_needed - len(revisions), PAGE_KEYS_MIN))
        page, following = page_of(store, query, following, limit)
        revisions += page
        yield limit
    if keys_needed is not None:
        del revisions[keys_needed:]


def page_of(store: Store, query: RangeQuery, key: bytes, limit: int) -> Page:
    """Read about `limit` keys of the query's range from the key index, starting at `key`. Return
    their revision keys, and the key at which to continue."""
    if query.reads_newest(store.revision):
        return store.index.page(key, query.end, limit)
    return store.index.page_at(key, query.end, limit, bound_after(query.revision))


def _count(store: Store, query: RangeQuery, answer: Answer) -> Iterator[int]:
    """Set `answer.count` to the number of keys in the query's range (R4). The keys are only scanned
    if the key index doesn't remember all changes since the query's revision."""
    index = store.index
    if query.reads_newest(store.revision):
        answer.count = index.count(query.key, query.end)
        return
    recent = index.count_at(query.revision, query.key, query.end)
    if recent is not None:
        answer.count = recent
        return
    bound = bound_after(query.revision)
    key: bytes | None = query.key
    while key is not None:
        page, key = index.page_at(key, query.end, PAGE_KEYS, bound)
        answer.count += len(page)
        yield PAGE_KEYS


def _fetch(store: Store, revisions: list[RevisionKey], answer: Answer) -> Iterator[list[bytes]]:
    """Yield the records for `revisions` in lists of limited size. An empty list tells the caller to
    preload the records in `answer.upcoming` from disk."""
    backend = store.backend
    at, size, total = 0, FETCH_RECORDS_MIN, len(revisions)
    while at < total:
        if backend.reads_ahead:
            answer.upcoming = revisions[at : at + size]
            yield []
        records = backend.get_many(revisions[at : at + size])
        yield records
        at += len(records)
        if at < total:
            average = sum(map(len, records)) // len(records) + 1
            size = max(1, min(size * 4, FETCH_BYTES // average))


def _encode_by_record(
    store: Store, query: RangeQuery, revisions: list[RevisionKey], answer: Answer
) -> Iterator[int]:
    """Read the records for `revisions`, then filter, sort and encode them into `answer`. Used when
    a filter or the sort order depends on the records' content."""
    filters = query.filters
    records: list[bytes] = []
    for piece in _fetch(store, revisions, answer):
        records += piece if filters is None else filter(filters.pass_record, piece)
        yield max(2 * len(piece), FETCH_COST_MIN)
    field = SORT_FIELDS.get(query.target)
    if field is not None:
        records.sort(key=field, reverse=query.descends)
    elif query.descends:
        records.reverse()
    if query.limit and len(records) > query.limit:
        answer.more = True
        del records[query.limit :]
    _encode(query, records, answer)


def _encode(query: RangeQuery, records: list[bytes], answer: Answer) -> None:
    if query.keys_only:
        keeps_lease = query.target == _VALUE  # R11
        records = [without_value(record, keeps_lease) for record in records]
    answer.kv_count += len(records)
    parts = answer.parts
    parts += range_kvs_parts(records)
    # Slice by slice: joining a whole response of 100 MB would block the event loop.
    if len(parts) - answer.final_parts > UNJOINED_PARTS_MAX:
        if len(records) >= FETCH_RECORDS_MIN:  # long records are fetched in smaller numbers
            parts[answer.final_parts :] = [b"".join(parts[answer.final_parts :])]
        answer.final_parts = len(parts)
