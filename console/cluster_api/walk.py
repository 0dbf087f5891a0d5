"""Reads all keys of a cluster in order, page by page, at one revision. The number of keys per page
is adjusted to the size of the values."""

from __future__ import annotations

from collections.abc import Iterator

from console.cluster_api import conversion
from console.cluster_api.errors import Compacted, TooLarge
from console.cluster_api.reader import Reader
from console.domain.records import Key
from kvserver.client.key_ranges import FROM_NUL, after
from kvserver.proto import rpc_pb2

PAGE_KEYS_MAX = 1_000
PAGE_BYTES_TARGET = 4 * 1024 * 1024
"""The target size of a page of keys. It is small enough to fit in a gRPC message and to cause
little work for a member."""


class Walk:
    """Yields all keys of the cluster with their values, in pages. `total` is the number of keys.

    If the revision being read is compacted, reading continues at the newest revision and `restarts`
    is incremented. The pages are then not a consistent view."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self.revision = 0
        self.total = 0
        self.seen = 0
        self.restarts = 0
        self._limit = 100

    def __iter__(self) -> Iterator[list[Key]]:
        start = FROM_NUL
        while True:
            has_values = True
            try:
                answer = self._page(start, keys_only=False)
            except TooLarge:
                if self._limit > 1:
                    self._limit = max(1, self._limit // 4)
                    continue
                # Even a page with one key is too large, so read that key without its value.
                has_values = False
                answer = self._page(start, keys_only=True)
            except Compacted:
                self.revision = 0
                self.restarts += 1
                continue
            self.revision = self.revision or answer.header.revision
            self.total = self.seen + answer.count
            keys = [conversion.key(kv, has_value=has_values) for kv in answer.kvs]
            self.seen += len(keys)
            if keys:
                yield keys
            if not answer.more or not keys:
                return
            start = after(keys[-1].key)
            self._adapt_page_size(answer.ByteSize(), len(keys))

    def _adapt_page_size(self, size_bytes: int, keys: int) -> None:
        fitting = PAGE_BYTES_TARGET * keys // max(1, size_bytes)
        self._limit = max(1, min(PAGE_KEYS_MAX, fitting))

    def _page(self, start: bytes, *, keys_only: bool) -> rpc_pb2.RangeResponse:
        return self._reader._range(
            start, FROM_NUL, limit=self._limit, revision=self.revision, keys_only=keys_only
        )
