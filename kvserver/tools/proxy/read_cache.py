"""The gRPC proxy's cache of serializable reads, which are allowed to be stale."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

from kvserver.client.key_ranges import FROM_NUL
from kvserver.proto import rpc_pb2

ENTRIES_MAX = 2048
ENTRY_BYTES_MAX = 1 << 20
AGE_SECONDS_MAX = 5.0
"""The lifetime of a cache entry. It limits staleness after writes that bypass this proxy."""


@dataclass(slots=True)
class Entry:
    reply: bytes
    expires_at: float
    key: bytes
    range_end: bytes


class ReadCache:
    """Caches reads by clients without credentials. Writes through the proxy invalidate entries."""

    def __init__(self) -> None:
        self._entries: OrderedDict[bytes, Entry] = OrderedDict()
        self.hits = 0
        self.misses = 0

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, request: bytes, now: float) -> bytes | None:
        entry = self._entries.get(request)
        if entry is None or entry.expires_at < now:
            self.misses += 1
            return None
        self.hits += 1
        self._entries.move_to_end(request)
        return entry.reply

    def add(self, request: bytes, parsed: rpc_pb2.RangeRequest, reply: bytes, now: float) -> None:
        if len(reply) > ENTRY_BYTES_MAX:
            return
        self._entries[request] = Entry(reply, now + AGE_SECONDS_MAX, parsed.key, parsed.range_end)
        if len(self._entries) > ENTRIES_MAX:
            self._entries.popitem(last=False)

    def forget(self, key: bytes, range_end: bytes = b"") -> None:
        """Remove the cached responses that a change of this key range invalidates."""
        changed = [
            cache_key
            for cache_key, entry in self._entries.items()
            if overlap(key, range_end, entry.key, entry.range_end)
        ]
        for cache_key in changed:
            del self._entries[cache_key]

    def forget_writes(self, request: rpc_pb2.TxnRequest) -> None:
        for operation in (*request.success, *request.failure):
            if operation.HasField("request_put"):
                self.forget(operation.request_put.key)
            elif operation.HasField("request_delete_range"):
                deleted = operation.request_delete_range
                self.forget(deleted.key, deleted.range_end)
            elif operation.HasField("request_txn"):
                self.forget_writes(operation.request_txn)

    def clear(self) -> None:
        self._entries.clear()


def overlap(key: bytes, end: bytes, other: bytes, other_end: bytes) -> bool:
    """Whether two ranges of keys have one in common."""
    return _is_before(key, other, other_end) and _is_before(other, key, end)


def _is_before(key: bytes, start: bytes, end: bytes) -> bool:
    """Whether `key` is below the upper bound of the range [start, end). `end` follows etcd's
    conventions for range_end."""
    return end == FROM_NUL or key < (end or start + b"\0")
