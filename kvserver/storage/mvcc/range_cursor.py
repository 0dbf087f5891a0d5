"""Answers Range requests, in steps if they are long.

A cursor reads one revision. The store may change between its steps, but the content of a revision
doesn't, and a compaction waits for cursors below it. So the steps give one consistent response.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvserver.platform.scheduler import STEP_SECONDS
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.open_reads import OpenRead
from kvserver.storage.mvcc.range_query import RangeQuery, has_filters, interval_end
from kvserver.storage.mvcc.range_slices import PAGE_KEYS, Answer, slices
from kvserver.storage.mvcc.revision import RevisionKey
from kvserver.storage.mvcc.store import Result, Store
from kvserver.wire.responses import range_summary

STEP_COST: Final = int(STEP_SECONDS * 1_000_000)
"""The estimated microseconds of work after which a Range lets other requests run."""

LARGE_BYTES: Final = 512 * 1024
"""A Range response of at least this size is sent in parts instead of being joined."""


class RangeCursor:
    """A Range in progress. Call `step` until it returns True, then `response`."""

    __slots__ = ("_answer", "_header_revision", "_open_read", "_open_reads", "_slices", "revision")

    def __init__(self, store: Store, query: RangeQuery) -> None:
        store.counters.ranges += 1
        self.revision = query.revision
        self._header_revision = store.revision
        self._open_reads = store.compactions.open_reads
        self._open_read: OpenRead | None = None
        self._answer = Answer()
        self._slices = slices(store, query, self._answer)

    def step(self) -> bool:
        """Read the next part of the Range. Return True when the response is complete. The first
        call must be in the event loop iteration that created the cursor."""
        spent = 0
        answer = self._answer
        answer.upcoming = []
        for cost in self._slices:
            spent += cost
            if spent >= STEP_COST or answer.upcoming:
                if self._open_read is None:
                    self._open_read = self._open_reads.begin(self.revision)
                return False
        self._open_read = None
        return True

    def upcoming(self) -> list[RevisionKey]:
        """Return the revision keys of the records to preload from disk before the next `step`."""
        return self._answer.upcoming

    @property
    def kv_count(self) -> int:
        return self._answer.kv_count

    def result(self) -> Result:
        """Finish the Range. Return the revision for the response header (H2), and the encoded
        response without its header."""
        while not self.step():
            pass
        return self._header_revision, b"".join(self._parts(b""))

    def response(self, header: Callable[[int], bytes]) -> list[bytes]:
        """Return the encoded response, in parts if it is large. `header(revision)` encodes its
        header."""
        parts = self._parts(header(self._header_revision))
        if self._answer.final_parts or sum(map(len, parts)) >= LARGE_BYTES:
            return parts
        return [b"".join(parts)]

    def _parts(self, header: bytes) -> list[bytes]:
        answer = self._answer
        return [header, *answer.parts, range_summary(answer.more, answer.count)]


def open_range(store: Store, request: rpc_pb2.RangeRequest) -> RangeCursor:
    """Start a Range at the request's revision, or at the current revision if it names none."""
    return RangeCursor(store, RangeQuery(request, store.readable_revision(request.revision)))


def read_range(store: Store, request: rpc_pb2.RangeRequest) -> Result:
    """Answer a Range in one call, without yielding to the event loop."""
    if (
        request.range_end
        or request.revision > 0
        or request.keys_only
        or request.count_only
        or has_filters(request)
    ):
        return open_range(store, request).result()
    return store.get(request.key)


def is_long_range(store: Store, request: rpc_pb2.RangeRequest) -> bool:
    """Whether the Range reads too many keys to be answered in one event loop iteration."""
    if request.count_only or 0 < request.limit <= PAGE_KEYS:
        return False
    return store.index.count(request.key, interval_end(request.key, request.range_end)) > PAGE_KEYS
