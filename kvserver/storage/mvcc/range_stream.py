"""Implements the RangeStream RPC, which returns the result of a Range in chunks (spec/kv.md §14).

All chunks read the revision pinned at the first one. Because the client may be slow, a compaction
doesn't wait for the stream: if its revision is compacted, the stream ends with the error for
compacted revisions.

Keys are streamed as they are found, except when the request names a sort target other than the key
and no order: then the whole range is sorted first, as for Range. (etcd 3.7.1 sorts each chunk
separately, and so loses and repeats keys.)
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Iterator
from itertools import accumulate
from typing import Final

from kvserver.errors import Compacted
from kvserver.limits import REQUEST_BYTES_MAX
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.range_query import RangeQuery
from kvserver.storage.mvcc.range_slices import (
    PAGE_KEYS_MIN,
    Answer,
    count,
    fetch,
    page_of,
    select,
    without_values,
)
from kvserver.storage.mvcc.revision import RevisionKey
from kvserver.storage.mvcc.store import Store
from kvserver.storage.mvcc.validation import check_range_stream
from kvserver.wire.responses import range_kvs_parts, range_stream_response, range_summary

FIRST_CHUNK_KEYS: Final = 10
CHUNK_KEYS_MAX: Final = 4096
"""The maximum number of keys in one RangeStream response. It limits how long building a response
blocks the event loop."""
CHUNK_BYTES_MAX: Final = 4 * REQUEST_BYTES_MAX
"""The size of a response's records, apart from the last one."""

_KEY: Final = rpc_pb2.RangeRequest.KEY


def range_stream(
    store: Store, request: rpc_pb2.RangeRequest, header: Callable[[int], bytes]
) -> Iterator[bytes | list[RevisionKey]]:
    """Yield the encoded responses of a RangeStream.

    Two other values may be yielded: b"" lets other requests run, and a list of revision keys names
    records to preload from disk. Only the last response has `more`, `count` and the header (S3).
    The header has the store's revision at the start of the stream."""
    check_range_stream(request)
    query = RangeQuery(request, store.readable_revision(request.revision))
    store.counters.ranges += 1
    return _chunks(store, query, header(store.revision))


def _chunks(store: Store, query: RangeQuery, header: bytes) -> Iterator[bytes | list[RevisionKey]]:
    answer = Answer()
    found: list[RevisionKey] = []
    is_sorted = query.target != _KEY
    for _ in select(store, query, found, answer) if is_sorted else count(store, query, answer):
        yield answer.upcoming or b""
        answer.upcoming = []
        _check_revision(store, query)
    total = answer.count
    left = min(total, query.limit) if query.limit else total
    if query.count_only:
        left = 0
    key: bytes | None = None if is_sorted else query.key
    size = FIRST_CHUNK_KEYS
    chunk = b""
    while left:
        size = min(size, left)
        while len(found) < size and key is not None:
            page, key = page_of(store, query, key, max(size - len(found), PAGE_KEYS_MIN))
            found += page
            if len(found) < size and key is not None:
                yield b""  # very many deleted keys may lie in between
        if store.backend.reads_ahead:
            yield found[:size]
        _check_revision(store, query)
        records = next(filter(None, fetch(store, found[:size], answer, size)))
        if query.keys_only:
            records = without_values(records, query)
        # No limit counts a chunk before it is sent.
        del records[bisect(list(accumulate(map(len, records))), CHUNK_BYTES_MAX) + 1 :]
        size = len(records)  # fewer if they are large
        del found[:size]
        left -= size
        chunk = b"".join(range_kvs_parts(records))
        records.clear()
        if len(chunk) < REQUEST_BYTES_MAX // 2:
            size = min(size * 2, CHUNK_KEYS_MAX)
        elif len(chunk) > REQUEST_BYTES_MAX * 2:
            size = max(size // 2, 1)
        if left:
            chunk = range_stream_response(chunk)
            yield chunk
    more = not query.count_only and 0 < query.limit < total
    chunk = range_stream_response(header + chunk + range_summary(more, total))
    yield chunk


def _check_revision(store: Store, query: RangeQuery) -> None:
    if query.revision < store.compact_revision:
        raise Compacted
