"""Ranges of keys, and reading them page by page."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from kvserver.proto import kv_pb2, rpc_pb2

FROM_NUL = b"\x00"
"""A single zero byte. As a key, it is the smallest possible key. As a range_end, it means that the
range is unbounded (spec/kv.md §3)."""


@dataclass(frozen=True, slots=True)
class KeyRange:
    """The key range `[start, end)`. An `end` of a zero byte means the end of the keyspace."""

    start: bytes
    end: bytes

    @property
    def is_everything(self) -> bool:
        return self.start == FROM_NUL and self.end == FROM_NUL

    @property
    def has_end(self) -> bool:
        return self.end != FROM_NUL

    @property
    def is_prefix(self) -> bool:
        """Whether the range contains exactly the keys that begin with `start`."""
        return not self.is_everything and prefix_end(self.start) == self.end

    @property
    def range_end(self) -> bytes:
        """The `range_end` for a request. It is empty for a single key, which servers watch
        faster."""
        return b"" if self.end == after(self.start) and self.has_end else self.end

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (not self.has_end or key < self.end)


def prefix_range(prefix: bytes) -> KeyRange:
    """Return the range of the keys with `prefix`; for an empty prefix, the whole keyspace."""
    if not prefix:
        return KeyRange(FROM_NUL, FROM_NUL)
    return KeyRange(prefix, prefix_end(prefix))


def one_key(key: bytes) -> KeyRange:
    """The range that holds this key only."""
    return KeyRange(key, after(key))


def prefix_end(prefix: bytes) -> bytes:
    """Return the smallest key after all keys with this prefix, or a zero byte if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else FROM_NUL


def after(key: bytes) -> bytes:
    """The least key greater than `key`."""
    return key + b"\x00"


def read_pages(
    read: Callable[[rpc_pb2.RangeRequest], rpc_pb2.RangeResponse],
    keys: KeyRange,
    page_keys: int,
    revision: int = 0,
    *,
    keys_only: bool = False,
) -> Iterator[kv_pb2.KeyValue]:
    """Yield all keys of a range, reading `page_keys` keys per request. All requests read
    `revision`, or if that is 0, the revision of the first response."""
    request = rpc_pb2.RangeRequest(
        key=keys.start, range_end=keys.end, limit=page_keys, revision=revision, keys_only=keys_only
    )
    while True:
        page = read(request)
        yield from page.kvs
        if not page.more:
            return
        request.key = after(page.kvs[-1].key)
        request.revision = request.revision or page.header.revision
