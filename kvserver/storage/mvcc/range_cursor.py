"""Answers Range requests. A long Range runs in short steps, so that it doesn't block the event
loop.

A *cursor* holds the state of a read between its steps. Writes may be applied between two steps, but
the response is still consistent: a cursor reads one fixed revision, and a compaction waits before
it removes records of that revision."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.open_reads import OpenRead
from kvserver.storage.mvcc.range_query import RangeQuery, has_filters
from kvserver.storage.mvcc.range_slices import PartialResponse, slices
from kvserver.storage.mvcc.revision import RevisionKey
from kvserver.storage.mvcc.store import Result, Store
from kvserver.wire.responses import range_summary

LARGE_BYTES: Final = 512 * 1024
"""A Range response of at least this size is sent in parts instead of being joined."""

Work = Callable[[PartialResponse], Iterator[int]]
"""A generator function that reads the store and fills a `PartialResponse`. After each piece of
work, it yields that piece's estimated duration in microseconds."""


class Cursor:
    """A read of the store in progress. Call `step` until it returns True."""

    def __init__(self, store: Store, revision: int, work: Work) -> None:
        # `revision` is the oldest revision that `work` reads. `work` must not refer to this cursor:
        # the reference cycle would keep an abandoned cursor alive, and block compactions.
        self.answer = PartialResponse()
        self._oldest_revision = revision
        self._open_reads = store.compactions.open_reads
        self._open_read: OpenRead | None = None
        self._step_microseconds = store.limits.range_step_microseconds
        self._work = work
        self._slices = work(self.answer)

    def restart(self) -> None:
        """Free the collected records, and start the read again. It will give the same result. To
        restart a complete read, call this right after its last step, before a compaction runs."""
        self.hold()
        self.answer = PartialResponse()
        self._slices = self._work(self.answer)

    def suspend(self) -> None:
        """Free the collected records, because the read may have to wait for a long time. The next
        `step` starts the read from the beginning."""
        self.restart()

    def step(self) -> bool:
        """Read the next part. Return True when the read is complete.

        After creating a cursor, call `step` or `hold` before returning to the event loop. Otherwise
        a compaction could remove the records that the cursor needs."""
        spent_microseconds = 0
        answer = self.answer
        answer.upcoming = []
        for cost in self._slices:
            spent_microseconds += cost
            if spent_microseconds >= self._step_microseconds or answer.upcoming:
                self.hold()
                return False
        self._open_read = None
        return True

    def hold(self) -> None:
        """Make compactions wait until the read is complete."""
        if self._open_read is None:
            self._open_read = self._open_reads.begin(self._oldest_revision)

    def finish(self) -> None:
        """Read the rest without yielding to the event loop."""
        while not self.step():
            pass

    def upcoming(self) -> list[RevisionKey]:
        """Return the revision keys of the records to preload from disk before the next `step`."""
        return self.answer.upcoming


class RangeCursor(Cursor):
    """A Range in progress. Call `step` until it returns True, then `response`."""

    def __init__(self, store: Store, request: rpc_pb2.RangeRequest) -> None:
        query = RangeQuery(request, store.readable_revision(request.revision))
        store.counters.ranges += 1
        self._request = request
        self._is_suspended = False
        self._header_revision = store.revision
        self._store = store
        self._query = query
        super().__init__(store, query.revision, partial(slices, store, query))

    def suspend(self) -> None:
        """Free the records, and stop blocking compactions. The Range may have to wait for a slow
        client, and without compactions the database would fill up meanwhile."""
        self.restart()
        self._open_read = None
        self._is_suspended = True

    def step(self) -> bool:
        """Read the next part. Return True when the Range is complete.

        If its revision was compacted after `suspend`, the Range starts again at the current
        revision. Raises `Compacted` instead if the request names the old revision."""
        store = self._store
        if self._is_suspended and self._query.revision < store.compact_revision:
            self._oldest_revision = store.readable_revision(self._request.revision)
            self._header_revision = store.revision
            self._query = RangeQuery(self._request, self._oldest_revision)
            self._work = partial(slices, store, self._query)
            self.restart()
        self._is_suspended = False
        return super().step()

    @property
    def kv_count(self) -> int:
        return self.answer.kv_count

    def has_many_records(self) -> bool:
        """Whether the response probably has more than `limits.records_at_once` records. The
        estimate counts the keys that exist now, even if the Range reads an older revision."""
        query = self._query
        records_max = self._store.limits.records_at_once
        if query.count_only or 0 < query.limit <= records_max:
            return False
        return self._store.index.live.count(query.key, query.end) > records_max

    def result(self) -> Result:
        """Finish the Range. Return the revision for the response header (H2), and the encoded
        response without its header."""
        self.finish()
        return self._header_revision, b"".join(self._parts(b""))

    def response(self, header: Callable[[int], bytes]) -> list[bytes]:
        """Return the encoded response, in parts if it is large. `header(revision)` encodes its
        header."""
        parts = self._parts(header(self._header_revision))
        if self.answer.final_parts or sum(map(len, parts)) >= LARGE_BYTES:
            return parts
        return [b"".join(parts)]

    def _parts(self, header: bytes) -> list[bytes]:
        answer = self.answer
        return [header, *answer.parts, range_summary(answer.more, answer.count)]


def open_range(store: Store, request: rpc_pb2.RangeRequest) -> RangeCursor:
    """Start a Range at the request's revision, or at the current revision if it names none. Raises
    `Compacted` or `FutureRev` if that revision is compacted or doesn't exist yet."""
    return RangeCursor(store, request)


def read_range(store: Store, request: rpc_pb2.RangeRequest) -> Result:
    """Answer a Range without yielding to the event loop. Raises `Compacted` or `FutureRev` if the
    requested revision is compacted or doesn't exist yet."""
    if (
        request.range_end
        or request.revision > 0
        or request.keys_only
        or request.count_only
        or has_filters(request)
    ):
        return open_range(store, request).result()
    return store.get(request.key)
