"""`WatchHub`, which distributes events to all watchers of this member.

How a watcher gets its events depends on its *phase*:

- A *synced* watcher has all events so far. `notify` sends it each newly applied revision.
- An *unsynced* watcher is behind, e.g. because it starts at an old revision. `step` sends it past
  events from the store. While its stream is full, the watcher is *blocked* and gets no events.
- A *future* watcher waits until the store reaches its start revision.

Each watcher gets each event once and in order. A revision is never split over responses, and a
progress response comes after all events up to its revision (spec/watch.md V3-V8, W12). If events
can't be read or encoded, the watchers that need them are cancelled.

Used only on the event loop. The hub uses no clock and does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import heappop, heappush
from typing import Final

from kvserver.errors import DamagedDatabase, FatalError
from kvserver.limits import (
    NEVER_REVISION_MIN,
    RAISED_REVISION_MIN,
    WATCH_AHEAD_REVISIONS_MAX,
    WorkLimits,
)
from kvserver.observability.watch_times import WatchTimes
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.event import Event
from kvserver.watch.deletion_sender import DeletionSender
from kvserver.watch.delivery import deliver
from kvserver.watch.encoded_events import (
    EncodedEvents,
    History,
    encode_event,
    is_filtered,
    prev_kv_of,
)
from kvserver.watch.synced_watchers import SyncedWatchers
from kvserver.watch.unsynced_watchers import SEND_RESPONSE_MICROSECONDS, UnsyncedWatchers
from kvserver.watch.watcher import NO_DELETE, NO_PUT, PREV_KV, Phase, StreamState, Watcher

READ_FAILED_REASON: Final = "keydeck: the events of this watch can't be read; see the member's log"
EXTRA_STEPS_MAX: Final = 10
"""Under heavy writes, one call of `step` may do the work of up to this many additional steps."""
_BEHIND: Final = frozenset({Phase.UNSYNCED, Phase.FUTURE})
# Indexes into an entry of `WatchHub._future`
_START_REVISION: Final = 0
_WATCHER: Final = 2


class WatchHub:
    """Distributes events to all watch streams of a member.

    `history` provides past events. `header(revision)` returns an encoded response header.
    `fragment_bytes` is the size at which responses are fragmented (spec/watch.md D6). `report` is
    called with any error that cancels watchers."""

    def __init__(
        self,
        history: History,
        header: Callable[[int], bytes],
        fragment_bytes: int,
        timer: WatchTimes,
        report: Callable[[Exception], None],
        limits: WorkLimits,
    ) -> None:
        self._report = report
        self._sent_bytes_max = limits.sent_bytes_max
        self._matches_max = limits.matches_max
        self._step_cost_max = limits.watch_step_microseconds
        self.timer = timer
        self.revision = history.revision
        """The latest revision whose events have been passed to the synced watchers."""
        self.events_sent = 0
        self.streams: dict[StreamState, None] = {}
        """All open watch streams. A dict as an ordered set, so that simulations are repeatable."""
        self._history = history
        self.header = header
        self._fragment_bytes = fragment_bytes
        self._synced = SyncedWatchers()
        self._unsynced = UnsyncedWatchers(history, fragment_bytes, limits, self._advance)
        self._future: list[tuple[int, int, Watcher]] = []
        """A heap of the watchers that start in the future: (start revision, sequence, watcher)."""
        self._future_max = 0
        """The size of `_future` at which its cancelled watchers are removed."""
        self._sequence = 0
        self._unsynced_count = 0
        self._events_since_step = 0
        self._revision_bytes = 0
        """The size of the responses that have been sent for the current revision."""
        self._postponed: list[Watcher] = []
        """Watchers that get the current revision later, because the responses for that revision
        have already reached `sent_bytes_max`."""
        self._deletions = DeletionSender(fragment_bytes, limits, self._fail)
        self._failed: list[tuple[list[Watcher], Exception]] = []
        """Synced watchers whose events couldn't be read. They are cancelled once the other watchers
        have received the current revision."""

    # -- called by the member

    def notify(self, revision: int, events: Sequence[Event]) -> None:
        """Send the events of an applied revision to the synced watchers. Must be called for every
        revision, in order."""
        assert revision == self.revision + 1, "revisions must arrive once each, in order"
        self.revision = revision
        if self._unsynced_count or self._deletions.encoding:
            self._events_since_step += len(events)
        if self._future:
            for _, watcher in self._pop_due_watchers():
                self._mark_synced(watcher)
        if self._synced.size:
            self._revision_bytes = 0
            blocked = self._send_event(events[0]) if len(events) == 1 else self._send_events(events)
            for watcher in blocked:
                self._block(watcher, revision)
            while self._postponed:
                watcher = self._postponed.pop()
                self._synced.remove(watcher)
                self._mark_unsynced(watcher, revision)
            while self._failed:
                watchers, error = self._failed.pop(0)
                self._fail(watchers, error)

    def notify_deletion(
        self, deleted: list[list[bytes]], deletion: History, events: Sequence[Event] = ()
    ) -> None:
        """Start sending a revision that deletes very many keys to the synced watchers. Call this
        instead of `notify`.

        `deleted` contains the deleted keys as sorted lists. `events` contains the revision's other
        events. Later calls of `step` read all events from `deletion`, which stays readable after a
        compaction. The affected streams queue newer responses until these events are sent."""
        revision = deletion.revision
        self.notify(revision, ())
        put_keys = sorted([event.key for event in events if not event.is_delete])
        deleted = [*deleted, sorted([event.key for event in events if event.is_delete])]
        affected = dict.fromkeys(self._synced.watching_any(put_keys, NO_PUT))
        for keys in deleted:
            affected.update(dict.fromkeys(self._synced.watching_any(keys, NO_DELETE)))
        watchers = []
        for watcher in affected:
            if watcher.stream.sink.writable and watcher.stream.output.writable:
                watchers.append(watcher)
            else:
                self._block(watcher, revision)
        if watchers:
            self._deletions.add(deletion, watchers, self.header(revision))

    def step(self) -> bool:
        """Send a limited amount of past events to watchers that are behind. Return whether more can
        be sent at once.

        A step ends when its estimated duration in microseconds (its *cost*) reaches a limit. The
        limit grows with the number of events since the previous step. Otherwise watchers would
        never catch up with heavy writes."""
        new_events_cost = self._unsynced.microseconds_per_event * self._events_since_step
        extra = min(2 * new_events_cost, EXTRA_STEPS_MAX * self._step_cost_max)
        cost_max = self._step_cost_max + extra
        self._events_since_step = 0
        cost = 0
        deletions = self._deletions
        while (deletions.ready or deletions.encoding) and cost < cost_max / 2:
            cost += self._send_queued() if deletions.ready else deletions.encode()
        while cost < cost_max:
            watcher = self._unsynced.pop_servable_watcher()
            if watcher is not None:
                cost += self._serve(watcher)
            elif self._dequeue_first_if_done():
                cost += 1
            elif self._unsynced.ready:
                cost += self._read_history()
            else:
                if not self._unsynced_count:
                    self._unsynced.drop_batch()
                break
        return self.has_work

    @property
    def has_work(self) -> bool:
        return bool(self._unsynced.ready or self._deletions.encoding or self._deletions.ready)

    def is_reading_from(self, revision: int) -> bool:
        """Whether a new watcher from `revision` can share the current batch of past events."""
        return self._unsynced.is_reading_from(revision)

    @property
    def deletion_count(self) -> int:
        """Return the number of large deletions whose watch events are still being encoded."""
        return len(self._deletions.encoding)

    def history_replaced(self) -> None:
        """Mark all watchers as unsynced, because a newer snapshot has replaced the store.

        Each watcher continues from its next revision in the new store. Raises `FatalError` if the
        new store has a lower revision."""
        next_revision = self.revision + 1
        if self._history.revision < self.revision:
            raise FatalError(
                f"the leader's snapshot takes the revision back from {self.revision} to "
                f"{self._history.revision}, so this member's data differed from the leader's. "
                "Compare the members' KV hashes. After a restart, this member continues with "
                "the leader's data"
            )
        self.revision = self._history.revision
        self._unsynced.drop_batch()
        for stream in self.streams:
            for watcher in stream.watchers.values():
                if watcher.phase is Phase.SYNCED:
                    self._synced.remove(watcher)
                    self._mark_unsynced(watcher, next_revision)
        for start, watcher in self._pop_due_watchers():
            self._mark_unsynced(watcher, start)

    @property
    def watcher_count(self) -> int:
        return sum(len(stream.watchers) for stream in self.streams)

    @property
    def slow_watcher_count(self) -> int:
        """Number of unsynced watchers, which etcd reports as slow_watcher_total."""
        return sum(stream.behind for stream in self.streams)

    @property
    def pending_revisions(self) -> int:
        """Return the number of unsent revisions, summed over all watchers whose stream is full."""
        return sum(
            self.revision + 1 - watcher.next_revision
            for stream in self.streams
            for watcher in stream.blocked
        )

    # -- called by streams

    def start(self, watcher: Watcher, start_revision: int) -> None:
        """Start sending events to a new watcher from `start_revision`; 0 means the next
        revision."""
        if start_revision == 0:
            self._mark_synced(watcher)
        elif self._is_from_earlier_cluster(start_revision):
            self._cancel_compacted(watcher)
        elif start_revision > self.revision:
            self._set_phase(watcher, Phase.FUTURE)
            self._sequence += 1  # breaks ties, so that watchers are never compared
            heappush(self._future, (start_revision, self._sequence, watcher))
            if len(self._future) > self._future_max:
                waiting = [entry for entry in self._future if entry[_WATCHER].phase is Phase.FUTURE]
                self._future = sorted(waiting)
                self._future_max = 2 * len(self._future)
        elif start_revision < self._history.compact_revision:
            self._cancel_compacted(watcher)
        else:
            self._mark_unsynced(watcher, start_revision)

    def _is_from_earlier_cluster(self, revision: int) -> bool:
        """Whether a client must have seen `revision` in another cluster, which a restore had raised
        further (spec/bbolt.md R5). Its watch would otherwise miss all changes until then."""
        is_raised = RAISED_REVISION_MIN <= revision < NEVER_REVISION_MIN
        return is_raised and revision - self.revision > WATCH_AHEAD_REVISIONS_MAX

    def cancel(self, stream: StreamState, watch_id: int, reason: str = "") -> None:
        """End a watcher and free its id. An unknown id is ignored."""
        watcher = stream.watchers.pop(watch_id, None)
        if watcher is not None:
            stream.key_bytes -= len(watcher.key) + len(watcher.end)
            self._stop(watcher)
            response = rpc_pb2.WatchResponse(watch_id=watch_id, canceled=True, cancel_reason=reason)
            stream.sink.send(self.header(self.revision) + response.SerializeToString())

    def close(self, stream: StreamState) -> None:
        for watcher in stream.watchers.values():
            self._stop(watcher)
        stream.watchers.clear()
        self._deletions.remove_queue(stream)
        self.streams.pop(stream, None)

    def resume(self, stream: StreamState) -> None:
        """Continue sending to the watchers of a stream whose output is no longer full."""
        if stream in self._deletions.queues:
            self._deletions.ready.append(stream)
        for watcher in stream.unblock():
            self._unsynced.ready[watcher] = None

    # -- phases

    def _stop(self, watcher: Watcher) -> None:
        if watcher.phase is Phase.SYNCED:
            self._synced.remove(watcher)
        elif watcher.phase is Phase.UNSYNCED:
            self._unsynced.ready.pop(watcher, None)
            watcher.stream.blocked.pop(watcher, None)
        # A future watcher stays in the heap, because `_pop_due_watchers` skips cancelled watchers.
        self._set_phase(watcher, Phase.CANCELED)

    def _set_phase(self, watcher: Watcher, phase: Phase) -> None:
        """Set a watcher's phase, and update the counts of watchers that aren't synced. No other
        code may set the phase."""
        stream = watcher.stream
        previous = watcher.phase
        if previous in _BEHIND:
            stream.behind -= 1
        if previous is not Phase.CANCELED:
            stream.active -= 1
        if previous is Phase.UNSYNCED:
            self._unsynced_count -= 1

        watcher.phase = phase
        if phase in _BEHIND:
            stream.behind += 1
        if phase is not Phase.CANCELED:
            stream.active += 1
        if phase is Phase.UNSYNCED:
            self._unsynced_count += 1

    def _mark_synced(self, watcher: Watcher) -> None:
        self._set_phase(watcher, Phase.SYNCED)
        self._synced.add(watcher)

    def _mark_unsynced(self, watcher: Watcher, next_revision: int) -> None:
        self._set_phase(watcher, Phase.UNSYNCED)
        watcher.next_revision = next_revision
        self._unsynced.ready[watcher] = None

    def _block(self, watcher: Watcher, revision: int) -> None:
        """Mark a synced watcher as unsynced, because its stream is full (spec/watch.md D1). The
        watcher later catches up from the store, starting at `revision`."""
        self._synced.remove(watcher)
        self._set_phase(watcher, Phase.UNSYNCED)
        watcher.next_revision = revision
        watcher.stream.blocked[watcher] = None

    def _pop_due_watchers(self) -> Iterator[tuple[int, Watcher]]:
        """Remove and yield the waiting watchers whose start revision has now been reached."""
        while self._future and self._future[0][_START_REVISION] <= self.revision:
            start, _, watcher = heappop(self._future)
            if watcher.phase is Phase.FUTURE:
                yield start, watcher

    def _advance(self, watcher: Watcher, next_revision: int) -> None:
        """Record that an unsynced watcher has received everything before `next_revision`."""
        watcher.next_revision = next_revision
        if next_revision > self.revision:
            self._mark_synced(watcher)
        else:
            self._unsynced.ready[watcher] = None

    def _cancel_compacted(self, watcher: Watcher) -> None:
        """Cancel a watcher whose next revision is compacted (spec/watch.md D3). Its ID stays taken
        until the client cancels it (spec/watch.md W10)."""
        self._set_phase(watcher, Phase.CANCELED)
        # With a compact revision of 0, etcd's Go client would end the watch without an error.
        compact_revision = max(self._history.compact_revision, 1)
        response = rpc_pb2.WatchResponse(
            watch_id=watcher.id, canceled=True, compact_revision=compact_revision
        )
        watcher.stream.sink.send(self.header(0) + response.SerializeToString())

    def _fail(self, watchers: Iterable[Watcher], error: Exception) -> None:
        """Cancel watchers whose events can't be read. Their watch IDs stay reserved.

        If the database is damaged, no cancellation is sent. The member is about to stop, and
        clients then resume at another member. They wouldn't resume a cancelled watch."""
        self._report(error)
        for watcher in watchers:
            if isinstance(error, DamagedDatabase):
                self.close(watcher.stream)
            elif watcher.phase is not Phase.CANCELED:
                self._stop(watcher)
                response = rpc_pb2.WatchResponse(
                    watch_id=watcher.id, canceled=True, cancel_reason=READ_FAILED_REASON
                )
                watcher.stream.sink.send(self.header(0) + response.SerializeToString())

    # -- details of notify and step

    def _send_event(self, event: Event) -> list[Watcher]:
        """Send the event of a revision that has only one event. Return the watchers whose stream is
        full.

        This common case is three times as fast as `_send_events`."""
        blocked: list[Watcher] = []
        groups = self._synced.find(event.key)
        if not groups:
            return blocked
        began = self.timer.now()
        sent_before = self.events_sent
        header = self.header(event.main)
        # Each of the two encodings is built when the first watcher needs it.
        plain: bytes | None = None
        with_prev: bytes | None = None
        for group in groups:
            for options, watchers in group.by_options.items():
                filters = options & ~PREV_KV
                if filters and is_filtered(event, options):
                    continue
                if not options & PREV_KV:
                    if plain is None:
                        plain = encode_event(event, None)
                    entry = plain
                else:
                    if with_prev is None:
                        try:
                            with_prev = encode_event(event, prev_kv_of(event, self._history))
                        except Exception as error:
                            self._failed.append((list(watchers), error))
                            continue
                    entry = with_prev
                blocked += self._deliver(watchers, (entry,), len(entry), header)
        sent = self.events_sent - sent_before
        self.timer.record_events(began, sent, sent)
        return blocked

    def _send_events(self, events: Sequence[Event]) -> list[Watcher]:
        """Send a revision that has several events, in one response per watcher."""
        blocked: list[Watcher] = []
        matches = self._synced.match(events, self._matches_max)
        if matches is None:  # too many to send at once, so the watchers catch up in steps
            keys = sorted([event.key for event in events])
            for watcher in self._synced.watching_any(keys, excluded_option=0):
                self._synced.remove(watcher)
                self._mark_unsynced(watcher, self.revision)
        if not matches:
            return blocked
        began = self.timer.now()
        sent_before = self.events_sent
        responses = 0
        header = self.header(self.revision)
        encoded = EncodedEvents(events, self._history)
        for group, positions in matches.items():
            for options, watchers in group.by_options.items():
                try:
                    entries = encoded.select(positions, options)
                except Exception as error:
                    self._failed.append((list(watchers), error))
                    continue
                if entries:
                    responses += len(watchers)
                    blocked += self._deliver(watchers, entries, sum(map(len, entries)), header)
        self.timer.record_events(began, responses, self.events_sent - sent_before)
        return blocked

    def _deliver(
        self, watchers: dict[Watcher, None], entries: Sequence[bytes], size: int, header: bytes
    ) -> list[Watcher]:
        """Send encoded events of `size` bytes. Return the watchers whose stream is full. Once the
        revision's responses exceed `sent_bytes_max`, the remaining watchers are postponed."""
        before = self._revision_bytes
        self._revision_bytes += size * len(watchers)
        if self._revision_bytes > self._sent_bytes_max:
            ordered = list(watchers)
            count = max(0, (self._sent_bytes_max - before) // size + 1)
            self._postponed += ordered[count:]
            watchers = dict.fromkeys(ordered[:count])
        self.events_sent += len(entries) * len(watchers)
        return deliver(watchers, entries, header, self._fragment_bytes, {})

    def _send_queued(self) -> int:
        """Send one watch response that was queued while a large deletion was being encoded. Return
        the estimated cost in microseconds."""
        stream = self._deletions.ready.popleft()
        events = self._deletions.send_next(stream)
        if events is None:
            return SEND_RESPONSE_MICROSECONDS
        self.events_sent += events
        if stream.sink is stream.output:  # the stream no longer queues its responses
            self.resume(stream)
        return SEND_RESPONSE_MICROSECONDS + events

    def _read_history(self) -> int:
        """Read past events for the unsynced watchers. Return the estimated cost in microseconds."""
        try:
            return self._unsynced.read(self.revision)
        except Exception as error:
            self._unsynced.drop_batch()
            self._fail([next(iter(self._unsynced.ready))], error)
            return self._step_cost_max

    def _dequeue_first_if_done(self) -> bool:
        """Remove the first watcher from the queue of unsynced watchers if it has caught up or its
        next revision is compacted. Return whether it was removed."""
        ready = self._unsynced.ready
        if not ready:
            return False
        watcher = next(iter(ready))
        if watcher.next_revision > self.revision:
            del ready[watcher]
            self._mark_synced(watcher)
            return True
        return self._cancel_if_compacted(watcher)

    def _cancel_if_compacted(self, watcher: Watcher) -> bool:
        """Cancel an unsynced watcher if its next revision is compacted. Return whether it was
        cancelled."""
        if watcher.next_revision >= self._history.compact_revision:
            return False
        del self._unsynced.ready[watcher]
        self._cancel_compacted(watcher)
        return True

    def _serve(self, watcher: Watcher) -> int:
        """Send one response to an unsynced watcher. Return the estimated cost in microseconds."""
        if self._cancel_if_compacted(watcher):
            return 1
        began = self.timer.now()
        try:
            cost, is_sent, events = self._unsynced.serve(watcher, self.header, self.revision)
        except Exception as error:
            self._fail([watcher], error)
            return self._step_cost_max
        if events:
            self.events_sent += events
            self.timer.record_events(began, 1, events)
        if not is_sent:
            del self._unsynced.ready[watcher]
            watcher.stream.blocked[watcher] = None
        return cost
