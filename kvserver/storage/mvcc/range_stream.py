"""Implements the RangeStream RPC, which returns the result of a Range in chunks (spec/kv.md §14).

All chunks are read at the same revision. A compaction doesn't wait for the stream, because the
client may be slow. If the stream's revision is compacted, the stream fails with `Compacted`.

Usually, keys are sent in key order while they are read. If the request has another sort target,
such as the value, the whole result is sorted before the first chunk is sent. (etcd 3.7.1 sorts each
chunk separately, and so loses and repeats keys.)
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Iterator
from functools import partial
from itertools import accumulate
from typing import Final

from kvserver.errors import Compacted
from kvserver.limits import REQUEST_BYTES_MAX
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.range_cursor import Cursor
from kvserver.storage.mvcc.range_query import RangeQuery
from kvserver.storage.mvcc.range_slices import (
    PartialResponse,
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
CHUNK_BYTES_MAX: Final = 4 * REQUEST_BYTES_MAX
"""The maximum size of the records in one response, not counting its last record."""

_KEY: Final = rpc_pb2.RangeRequest.KEY


class SortedKeys(Cursor):
    """Sorts the keys of a RangeStream, in steps. `revisions` then has their revision keys."""

    def __init__(self, store: Store, query: RangeQuery) -> None:
        self.revisions: list[RevisionKey] = []
        super().__init__(store, query.revision, partial(select, store, query, self.revisions))

    def restart(self) -> None:
        self.revisions.clear()
        super().restart()


class RangeStream:
    """A RangeStream at one revision. If `sorted_keys` isn't None, the caller must complete that
    cursor before it reads the `chunks`."""

    def __init__(
        self, store: Store, request: rpc_pb2.RangeRequest, header: Callable[[int], bytes]
    ) -> None:
        """`header(revision)` returns the encoded response header.

        Raises `RequestError` for an invalid request, or a revision that can't be read."""
        check_range_stream(request)
        self._store = store
        self._query = RangeQuery(request, store.readable_revision(request.revision))
        self._header = header(store.revision)
        self.sorted_keys = None if self._query.target == _KEY else SortedKeys(store, self._query)
        store.counters.ranges += 1

    def chunks(self, bytes_max: Callable[[], int]) -> Iterator[bytes | list[RevisionKey]]:
        """Run the stream. Each yielded value is one of these:

        - An encoded response. Its records exceed `bytes_max()` bytes by at most one record.
        - b"": the caller should let other requests run.
        - A list of revision keys: the caller should preload these records from disk.

        Only the last response has `more`, `count` and the header (S3). The header has the store's
        revision at the start of the stream.

        Raises `Compacted` if the stream's revision is compacted meanwhile."""
        return _chunks(self._store, self._query, self._header, self.sorted_keys, bytes_max)


def _chunks(
    store: Store,
    query: RangeQuery,
    header: bytes,
    sorted_keys: SortedKeys | None,
    bytes_max: Callable[[], int],
) -> Iterator[bytes | list[RevisionKey]]:
    _check_revision(store, query)
    key: bytes | None = None  # the key at which to continue in the index
    if sorted_keys is not None:
        answer = sorted_keys.answer
        revisions = sorted_keys.revisions
    else:
        answer = PartialResponse()
        revisions = []
        key = query.key
        for _ in count(store, query, answer):
            yield b""
            _check_revision(store, query)
    total = answer.count
    keys_left = min(total, query.limit) if query.limit else total
    if query.count_only:
        keys_left = 0
    chunk_keys = FIRST_CHUNK_KEYS
    records: list[bytes] = []
    while keys_left:
        chunk_keys = min(chunk_keys, keys_left)
        while len(revisions) < chunk_keys and key is not None:
            page, key = page_of(
                store, query, key, max(chunk_keys - len(revisions), store.limits.page_keys_min)
            )
            revisions += page
            if len(revisions) < chunk_keys and key is not None:
                yield b""  # let other requests run, because skipping deleted keys can take long
        if store.backend.reads_ahead:
            yield revisions[:chunk_keys]
        _check_revision(store, query)
        # Skip the empty list with which `fetch` asks for preloading: that was done above.
        records = next(filter(None, fetch(store, revisions[:chunk_keys], answer, chunk_keys)))
        if query.keys_only:
            records = without_values(records, query)
        chunk_bytes_max = min(bytes_max(), CHUNK_BYTES_MAX)
        fitting_records = bisect(list(accumulate(map(len, records))), chunk_bytes_max)
        del records[fitting_records + 1 :]
        chunk_keys = len(records)  # fewer if they are large
        del revisions[:chunk_keys]
        keys_left -= chunk_keys
        # Adapt the number of keys for the next chunk to the size of this chunk.
        chunk_bytes = sum(map(len, range_kvs_parts(records)))
        if chunk_bytes < min(REQUEST_BYTES_MAX // 2, chunk_bytes_max):
            chunk_keys = min(chunk_keys * 2, store.limits.chunk_keys_max)
        elif chunk_bytes > REQUEST_BYTES_MAX * 2:
            chunk_keys = max(chunk_keys // 2, 1)
        if keys_left:
            yield _take_response(b"", records, b"")
    more = not query.count_only and 0 < query.limit < total
    yield _take_response(header, records, range_summary(more, total))


def _take_response(header: bytes, records: list[bytes], summary: bytes) -> bytes:
    """Encode a response and empty `records`, so that a stream holds nothing while it waits."""
    parts = [header, *range_kvs_parts(records), summary]
    records.clear()
    return range_stream_response(b"".join(parts))


def _check_revision(store: Store, query: RangeQuery) -> None:
    if query.revision < store.compact_revision:
        raise Compacted
