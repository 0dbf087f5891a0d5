"""Watches several key ranges and buffers their events until the watch page fetches them.

A `Feed` is the buffer, protected by a lock. Each of its `Part`s watches one range in a separate
thread. To limit memory, only the newest events are kept, and dropped events are counted."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

from console.cluster_api import conversion
from console.cluster_api.errors import ClusterError, Denied, SignInRejected, domain_error
from console.domain.records import Event
from kvserver.client import CallFailed, Client
from kvserver.client.errors import TOKEN_FAILURES
from kvserver.client.key_ranges import KeyRange
from kvserver.client.resumable_watch import Events, Gap, Progress, ResumableWatch, Resuming
from kvserver.proto import kv_pb2, rpc_pb2

KEPT_BYTES_MAX = 8 * 1024 * 1024
GAPS_MAX = 20
EVENT_BYTES = 500
"""The estimated memory overhead of one buffered watch event, not counting its values."""


@dataclass(frozen=True, slots=True)
class Connection:
    """The state of a watch: connecting, live, resuming or stopped. `revision` is the revision from
    which the watch continues. `why` is the error that interrupted or stopped the watch."""

    state: str
    revision: int
    why: str = ""


@dataclass(slots=True)
class EventCounts:
    """Counts of watch events by type, and the lowest (`first`) and highest (`last`) revision
    seen."""

    creates: int = 0
    puts: int = 0
    deletes: int = 0
    first: int = 0
    last: int = 0

    @property
    def events(self) -> int:
        return self.creates + self.puts + self.deletes

    def add(self, event: Any) -> None:
        kv = event.kv
        if event.type == kv_pb2.Event.DELETE:
            self.deletes += 1
        elif kv.create_revision == kv.mod_revision:
            self.creates += 1
        else:
            self.puts += 1
        if not self.first or kv.mod_revision < self.first:
            self.first = kv.mod_revision
        if kv.mod_revision > self.last:
            self.last = kv.mod_revision


@dataclass(frozen=True, slots=True)
class CompactedGap:
    """A range of revisions that was compacted before the feed could read its events."""

    keys: KeyRange
    first: int
    last: int


@dataclass(frozen=True, slots=True)
class EventBatch:
    """The watch events that were buffered since the last `Feed.take`, oldest first.

    - `left_out` counts the events that were dropped because the buffer was full.
    - `total` counts both the kept and the dropped events.
    - `reached` has the next revision to read for each watched range.
    - `arrived_at` has the Unix time at which each revision of `events` arrived."""

    events: tuple[Event, ...]
    left_out: EventCounts
    gaps: tuple[CompactedGap, ...]
    total: EventCounts
    reached: tuple[tuple[KeyRange, int], ...]
    arrived_at: dict[int, float]

    @property
    def has_rows(self) -> bool:
        return bool(self.events or self.left_out.events or self.gaps)

    def split(self, revision: int) -> tuple[EventBatch, EventBatch]:
        """Return a batch with the events before `revision`, and a batch with the others. Only the
        second has the `total`."""
        earlier = tuple(event for event in self.events if event.revision < revision)
        later = self.events[len(earlier) :]
        reached = tuple(
            (keys, next((event.revision for event in later if event.key in keys), following))
            for keys, following in self.reached
        )
        return (
            replace(self, events=earlier, total=EventCounts(), reached=reached),
            replace(self, events=later, left_out=EventCounts(), gaps=()),
        )


class Feed:
    """A watch of several ranges that buffers its events. `start` and `close` don't block."""

    def __init__(
        self,
        *,
        wants: Callable[[bytes], bool] = lambda key: True,
        kept_max: int,
    ) -> None:
        """Create a feed that keeps an event if `wants(key)` is true. At most `kept_max` events
        are buffered."""
        self.wants = wants
        self._lock = threading.Lock()
        self._kept: deque[tuple[Any, float]] = deque()
        self._kept_bytes = 0
        self._left_out = EventCounts()
        self._total = EventCounts()
        self._gaps: deque[CompactedGap] = deque(maxlen=GAPS_MAX)
        self.kept_max = kept_max
        self.arrived = 0
        """The total number of accepted events."""
        self.filtered_out = 0
        """The total number of events that `wants` has rejected."""
        self.parts: list[Part] = []

    def start(self) -> None:
        for part in self.parts:
            part.thread.start()

    def close(self) -> None:
        for part in self.parts:
            part.follow.close()

    def stop_denied(self, check_readable: Callable[[KeyRange], None]) -> None:
        """Stop the parts for which `check_readable` says that the etcd user has lost permission.
        etcd checks permissions only when a watch is created (spec/auth.md §5). This blocks."""
        for part in self.parts:
            try:
                if not part.follow.is_closed:
                    check_readable(part.keys)
            except (Denied, SignInRejected) as error:
                if not error.message.endswith(TOKEN_FAILURES):  # a new token may be accepted
                    part.stop(error)
            except ClusterError:
                return  # the watch itself reports an unreachable cluster

    @property
    def waiting(self) -> int:
        """The number of events since the last `take`, including dropped events."""
        with self._lock:
            return len(self._kept) + self._left_out.events

    def take(self) -> EventBatch:
        """Remove and return the buffered watch events, sorted by revision. Each key range is
        watched independently, so a later call may return older events of another range."""
        with self._lock:
            kept = self._kept
            self._kept = deque()
            self._kept_bytes = 0
            left_out = self._left_out
            self._left_out = EventCounts()
            total = self._total
            self._total = EventCounts()
            gaps = tuple(self._gaps)
            self._gaps.clear()
            reached = tuple((part.keys, part.next_revision) for part in self.parts)
        events = [conversion.event(event) for event, _ in kept]
        events.sort(key=lambda event: event.revision)
        arrived_at = {event.kv.mod_revision: at for event, at in kept}
        return EventBatch(tuple(events), left_out, gaps, total, reached, arrived_at)

    def note_events(self, part: Part, events: list[Any], next_revision: int) -> None:
        with self._lock:
            for event in events:
                if self.wants(event.kv.key):
                    self._keep(event)
                else:
                    self.filtered_out += 1
            part.next_revision = next_revision

    def note_reached(self, part: Part, next_revision: int) -> None:
        with self._lock:
            part.next_revision = max(part.next_revision, next_revision)

    def note_gap(self, part: Part, gap: Gap) -> None:
        with self._lock:
            self._gaps.append(CompactedGap(part.keys, gap.first, gap.last))
            part.compacted = gap.last
            part.next_revision = gap.last + 1

    def _keep(self, event: Any) -> None:
        """Buffer an event as raw protobuf, because converting thousands per second is too slow."""
        self.arrived += 1
        self._total.add(event)
        self._kept.append((event, time.time()))
        self._kept_bytes += _memory_bytes(event)
        while len(self._kept) > self.kept_max or self._kept_bytes > KEPT_BYTES_MAX:
            oldest, _ = self._kept.popleft()
            self._kept_bytes -= _memory_bytes(oldest)
            self._left_out.add(oldest)


class Part:
    """The watch of one key range of a `Feed`. Only the part's own thread modifies the part, except
    through `stop`."""

    def __init__(self, feed: Feed, keys: KeyRange, follow: ResumableWatch) -> None:
        self._feed = feed
        self.keys = keys
        self.follow = follow
        self.compacted = 0
        self.next_revision = follow.next_revision
        self.connection = Connection("connecting", follow.next_revision)
        self.thread = threading.Thread(target=self._run, name="watch", daemon=True)
        self._error: ClusterError | None = None

    def stop(self, error: ClusterError) -> None:
        """End the watch, and show `error` as the reason."""
        self._error = error
        self.follow.close()

    def _run(self) -> None:
        try:
            for item in self.follow:
                self.note(item)
        except CallFailed as error:
            self._error = domain_error(error)
        if self._error:
            why = self._error.message.removeprefix("etcdserver: ")
            self.connection = Connection("stopped", self.next_revision, why)

    def note(self, item: object) -> None:
        if isinstance(item, Events):
            self._feed.note_events(self, item.events, self.follow.next_revision)
        elif isinstance(item, Progress):
            self._feed.note_reached(self, item.revision)
            self.connection = Connection("live", item.revision)
        elif isinstance(item, Resuming):
            self.connection = Connection("resuming", item.revision, item.error.reason)
        elif isinstance(item, Gap):
            self._feed.note_gap(self, item)


def feed_of(
    client: Client,
    starts: Iterable[tuple[KeyRange, int]],
    *,
    puts: bool,
    deletes: bool,
    reached: int = 0,
    **feed_options: Any,
) -> Feed:
    """Create a live watch of disjoint key ranges, each with its own start revision.

    `reached` is a revision that the cluster is known to have reached. If the cluster reports a
    lower revision, it was restored from a backup, and the watch stops. `puts` and `deletes` select
    the types of events. `feed_options` are passed to `Feed`."""
    feed = Feed(**feed_options)
    for keys, start in starts:
        request = rpc_pb2.WatchCreateRequest(key=keys.start, range_end=keys.range_end, prev_kv=True)
        if not puts:
            request.filters.append(rpc_pb2.WatchCreateRequest.NOPUT)
        if not deletes:
            request.filters.append(rpc_pb2.WatchCreateRequest.NODELETE)
        follow = ResumableWatch(client.transport, request, start=start, reached=reached)
        feed.parts.append(Part(feed, keys, follow))
    return feed


def _memory_bytes(event: Any) -> int:
    return EVENT_BYTES + len(event.kv.key) + len(event.kv.value) + len(event.prev_kv.value)
