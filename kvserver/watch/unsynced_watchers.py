"""Sends past events to unsynced watchers: those that start in the past or whose stream was full.

One batch of past events serves all watchers whose next revision is in it. Every other batch is for
the watcher that has waited longest, so none starves. The rest sweep the history in ascending order,
so that watchers with different start revisions don't each read it again. Work is limited by its
estimated cost, because this package has no clock."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final

from kvserver.limits import WorkLimits
from kvserver.platform import failpoints
from kvserver.watch.delivery import CachedResponse
from kvserver.watch.encoded_events import History
from kvserver.watch.history_batch import SHARED_RANGES_MAX, HistoryBatch
from kvserver.watch.long_revision import LongRevision
from kvserver.watch.watcher import Watcher

READ_WORK: Final = 4
"""Estimated microseconds for reading one past event from the store."""
SERVE_WORK: Final = 3
"""Estimated microseconds for sending one response to a watcher. Each event adds one more."""
CACHED_EVENTS_PER_WORK: Final = 16
"""Sending an event is this many times cheaper if its response was already sent to another
watcher."""
BYTES_PER_WORK: Final = 4000


class UnsyncedWatchers:
    """Sends past events to watchers that are behind the current revision."""

    def __init__(
        self,
        history: History,
        fragment_bytes: int,
        limits: WorkLimits,
        advance: Callable[[Watcher, int], None],
    ) -> None:
        # `advance(watcher, next_revision)` reports the progress of a watcher.
        self.ready: OrderedDict[Watcher, None] = OrderedDict()
        """The unsynced watchers whose streams have room for events, longest waiting first. It is an
        OrderedDict because a plain dict is slow to find its first entry after many removals."""
        self._history = history
        self._fragment_bytes = fragment_bytes
        self._limits = limits
        self._advance = advance
        self._batch: HistoryBatch | LongRevision | None = None
        self._pending: deque[Watcher] = deque()
        self._responses: dict[tuple[bytes, bytes, int, int, int], CachedResponse] = {}
        self._served_bytes = 0
        """An upper bound for the size of `_responses`."""
        self._is_sweep_turn = True
        self._is_extra_turn = False
        """Whether the current batch is an extra one, for a watcher that is at most
        `recent_revisions_max` revisions behind."""
        self._sweep_first = self._sweep_last = 0
        """The revisions that the current sweep has yet to pass."""
        self._recent_work = self._recent_events = 0
        """The cost of responses, and the number of events read. Each new batch halves both."""

    @property
    def work_per_event(self) -> int:
        """The estimated microseconds for reading an event and sending it to all its watchers."""
        return READ_WORK + self._recent_work // max(1, self._recent_events)

    def drop_batch(self) -> None:
        """Drop the cached past events, because the store was replaced or no watcher needs them."""
        self._batch = None
        self._recent_work = self._recent_events = 0
        self._pending.clear()
        self._responses.clear()

    def read(self, revision: int) -> int:
        """Read more past events from the store, up to `revision`. Return the estimated cost in
        microseconds.

        Call this only if the first watcher in `ready` needs such events and they aren't
        compacted."""
        head = next(iter(self.ready))
        batch = self._batch
        if batch is None or batch.compact_revision != self._history.compact_revision:
            batch = None  # a compaction may have removed the unread events
        elif batch.is_complete and not batch.can_serve(head):
            batch = None
        if batch is None:
            self._recent_work //= 2
            self._recent_events //= 2
            head = self._take_turn(revision)
            self.ready.move_to_end(head, last=False)  # a failed read cancels the first watcher
            batch = self._batch = HistoryBatch(
                self._history, head.next_revision, revision, self._limits
            )
        count = 0
        if not batch.is_complete:
            failpoints.hit("beforeSyncWatchers")
            count = batch.read()
            self._recent_events += count
            is_sweep = self._is_sweep_turn and not self._is_extra_turn
            if is_sweep and isinstance(batch, HistoryBatch):
                self._sweep_first = batch.last + 1
        if isinstance(batch, HistoryBatch) and batch.last < batch.first:
            waiting = [other for other in self.ready if other.next_revision == batch.first]
            self._batch = LongRevision(
                self._history, batch.first, waiting, self._fragment_bytes, self._limits
            )
        elif batch.is_complete:
            self._pending.extend(self.ready)
        return READ_WORK * count + SERVE_WORK * (1 + len(self._pending) // 128)

    def _take_turn(self, revision: int) -> Watcher:
        """Return the watcher at whose next revision a new batch begins."""
        first = max(revision - self._limits.recent_revisions_max, self._history.compact_revision)
        recent = [watcher for watcher in self.ready if first <= watcher.next_revision <= revision]
        self._is_extra_turn = bool(recent) and not self._is_extra_turn
        if self._is_extra_turn:
            return min(recent, key=lambda watcher: watcher.next_revision)
        self._is_sweep_turn = not self._is_sweep_turn
        return self._next_in_sweep(revision) if self._is_sweep_turn else next(iter(self.ready))

    def _next_in_sweep(self, revision: int) -> Watcher:
        """Return the watcher that the sweep reaches next. Start a new sweep if there is none."""
        oldest = self._history.compact_revision
        first = max(self._sweep_first, oldest)
        ahead = [
            watcher for watcher in self.ready if first <= watcher.next_revision <= self._sweep_last
        ]
        if not ahead:
            self._sweep_last = revision
            ahead = [watcher for watcher in self.ready if oldest <= watcher.next_revision]
        return min(ahead, key=lambda watcher: watcher.next_revision)

    def next_served(self) -> Watcher | None:
        """Return a watcher whose next events have already been read from the store, or None."""
        batch = self._batch
        while self._pending:
            watcher = self._pending.popleft()
            if batch is not None and watcher in self.ready and batch.can_serve(watcher):
                return watcher
        self._responses.clear()
        return None

    def serve(
        self, watcher: Watcher, header: Callable[[int], bytes], revision: int
    ) -> tuple[int, bool, int]:
        """Send a watcher its next response of past events. Return the estimated cost in
        microseconds, whether the stream accepted the response, and the number of events.
        `revision` is the store's current revision."""
        batch = self._batch
        assert batch is not None and batch.can_serve(watcher)
        response = self._response(watcher, batch)
        size = sum(map(len, response.entries))
        events_per_work = CACHED_EVENTS_PER_WORK if response.header else 1
        work = SERVE_WORK + response.event_count // events_per_work + size // BYTES_PER_WORK
        self._recent_work += work
        self._served_bytes += size
        # etcd's gRPC proxy takes the header to mean that no earlier event is missing.
        if not response.is_full:
            revision = response.next_revision - 1
        if response.entries and not response.send(watcher, header(revision), self._fragment_bytes):
            return work, False, 0
        del self.ready[watcher]
        self._advance(watcher, response.next_revision)
        if watcher in self.ready and batch.can_serve(watcher):
            self._pending.append(watcher)
        return work, True, response.event_count

    def _response(self, watcher: Watcher, batch: HistoryBatch | LongRevision) -> CachedResponse:
        bytes_max = watcher.stream.sink.batch_bytes_max
        shared_by = watcher.key, watcher.end, watcher.options, watcher.next_revision, bytes_max
        if shared_by not in self._responses:
            if (
                len(self._responses) >= SHARED_RANGES_MAX
                or self._served_bytes > self._limits.batch_bytes_max
            ):
                self._responses.clear()
                self._served_bytes = 0
            self._responses[shared_by] = batch.response(watcher)
        return self._responses[shared_by]
