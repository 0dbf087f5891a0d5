"""Sends past events to unsynced watchers: those that start in the past or whose stream was full.

Past events are read in batches. A batch serves all watchers whose next revision it contains. Two
kinds of batch take turns:

- The next batch of the *sweep*: one pass through the history, from the oldest needed revision to
  the newest. Watchers join the sweep when it reaches their revision, and then share its reads. A
  watcher that it has passed waits for the next sweep, so no watcher starves.
- A batch for the watchers that are least behind, so that a short replay doesn't wait for long ones.
  These are often the sweep's watchers, which then get all batches. So new watchers from the first
  revision wait for at most one pass, instead of slowing each other.

This package has no clock, so it limits work by its cost: an estimated time in microseconds."""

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

READ_EVENT_MICROSECONDS: Final = 4
"""Estimated microseconds for reading one past event from the store."""
SEND_RESPONSE_MICROSECONDS: Final = 3
"""Estimated microseconds for sending one response to a watcher. Each event adds one more."""
CACHED_EVENTS_PER_MICROSECOND: Final = 16
"""How many events can be sent per microsecond if their response was already sent to another
watcher."""
SENT_BYTES_PER_MICROSECOND: Final = 4000
CHECKED_WATCHERS_PER_RESPONSE: Final = 128
"""How many watchers can be compared with a batch in the time that sending one response takes."""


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
        self._candidates: deque[Watcher] = deque()
        """The watchers that the current batch may be able to serve."""
        self._responses: dict[tuple[bytes, bytes, int, int, int], CachedResponse] = {}
        self._served_bytes = 0
        """An upper bound for the size of `_responses`."""
        self._is_sweep_turn = False
        self._is_recent_turn = False
        """Whether the current batch is for watchers that are at most `recent_revisions_max`
        revisions behind. Such watchers never wait for more than one other batch."""
        self._sweep_first = self._sweep_last = 0
        """The first and the last revision that the current sweep still has to read."""
        self._recent_cost = self._recent_events = 0
        """The inputs of `microseconds_per_event`: the cost of the responses sent, and the number of
        events read. Each new batch halves both numbers, so that the latest batches count most."""

    @property
    def microseconds_per_event(self) -> int:
        """The estimated microseconds for reading an event and sending it to all its watchers."""
        return READ_EVENT_MICROSECONDS + self._recent_cost // max(1, self._recent_events)

    def is_reading_from(self, revision: int) -> bool:
        """Whether the current batch begins at `revision`."""
        return isinstance(self._batch, HistoryBatch) and self._batch.first == revision

    def drop_batch(self) -> None:
        """Drop the cached past events, because the store was replaced or no watcher needs them."""
        self._batch = None
        self._recent_cost = self._recent_events = 0
        self._candidates.clear()
        self._responses.clear()

    def read(self, revision: int) -> int:
        """Read more past events from the store, up to `revision`. Return the estimated cost in
        microseconds.

        Call this only if the first watcher in `ready` has a `next_revision` that is at most
        `revision` and isn't compacted."""
        first_watcher = next(iter(self.ready))
        batch = self._batch
        if batch is None or batch.compact_revision != self._history.compact_revision:
            batch = None  # a compaction may have removed the unread events
        elif batch.is_complete and not batch.can_serve(first_watcher):
            batch = None
        if batch is None:
            self._recent_cost //= 2
            self._recent_events //= 2
            first_watcher = self._choose_next_batch(revision)
            # Move this watcher to the front, because the hub cancels the first watcher if the read
            # fails.
            self.ready.move_to_end(first_watcher, last=False)
            batch = self._batch = HistoryBatch(
                self._history, first_watcher.next_revision, revision, self._limits
            )
        count = 0
        if not batch.is_complete:
            failpoints.hit("beforeSyncWatchers")
            count = batch.read()
            self._recent_events += count
            if self._is_sweep_turn and isinstance(batch, HistoryBatch):
                self._sweep_first = batch.last + 1
        # An empty batch means that its first revision has too many events for one batch.
        if isinstance(batch, HistoryBatch) and batch.last < batch.first:
            waiting = [other for other in self.ready if other.next_revision == batch.first]
            self._batch = LongRevision(
                self._history, batch.first, waiting, self._fragment_bytes, self._limits
            )
        elif batch.is_complete:
            self._candidates.extend(self.ready)
        check_cost = SEND_RESPONSE_MICROSECONDS * (
            1 + len(self._candidates) // CHECKED_WATCHERS_PER_RESPONSE
        )
        return READ_EVENT_MICROSECONDS * count + check_cost

    def _choose_next_batch(self, revision: int) -> Watcher:
        """Switch to the next kind of batch, and return the watcher that the batch is for. The batch
        begins at that watcher's next revision."""
        oldest = self._history.compact_revision
        behind = [watcher for watcher in self.ready if oldest <= watcher.next_revision <= revision]
        last = max([watcher.next_revision for watcher in behind])
        recent = revision - self._limits.recent_revisions_max
        first = min(last, recent)
        self._is_recent_turn = last >= recent and not self._is_recent_turn
        self._is_sweep_turn = not self._is_recent_turn and not self._is_sweep_turn
        if self._is_sweep_turn:
            first = self._sweep_first
            last = self._sweep_last
        chosen = [watcher for watcher in behind if first <= watcher.next_revision <= last]
        if not chosen:  # the sweep has ended
            self._sweep_last = revision
            chosen = behind
        return min(chosen, key=lambda watcher: watcher.next_revision)

    def pop_servable_watcher(self) -> Watcher | None:
        """Remove and return the next candidate whose events are in the current batch. If no
        candidate is left, clear the cached responses and return None."""
        batch = self._batch
        while self._candidates:
            watcher = self._candidates.popleft()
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
        # `response.header` is set when the response is first sent.
        events_per_microsecond = CACHED_EVENTS_PER_MICROSECOND if response.header else 1
        cost = (
            SEND_RESPONSE_MICROSECONDS
            + response.event_count // events_per_microsecond
            + size // SENT_BYTES_PER_MICROSECOND
        )
        self._recent_cost += cost
        self._served_bytes += size
        # etcd's gRPC proxy assumes that it has all events up to the header's revision. So the
        # header gets the last revision that the response covers. The exception is a response with
        # the maximum number of revisions (`is_full`): its header keeps the store's revision.
        if not response.is_full:
            revision = response.next_revision - 1
        if response.entries and not response.send(watcher, header(revision), self._fragment_bytes):
            return cost, False, 0
        del self.ready[watcher]
        self._advance(watcher, response.next_revision)
        if watcher in self.ready and batch.can_serve(watcher):
            self._candidates.append(watcher)
        return cost, True, response.event_count

    def _response(self, watcher: Watcher, batch: HistoryBatch | LongRevision) -> CachedResponse:
        bytes_max = watcher.stream.sink.batch_bytes_max
        cache_key = watcher.key, watcher.end, watcher.options, watcher.next_revision, bytes_max
        if cache_key not in self._responses:
            if (
                len(self._responses) >= SHARED_RANGES_MAX
                or self._served_bytes > self._limits.batch_bytes_max
            ):
                self._responses.clear()
                self._served_bytes = 0
            self._responses[cache_key] = batch.response(watcher)
        return self._responses[cache_key]
