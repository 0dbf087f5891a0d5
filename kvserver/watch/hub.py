"""The hub: all watchers of this member; only it changes their phases.

It receives each applied revision once, in order, and sends its events to the synced watchers. All
others catch up from the store in `step`. Guarantees (spec/watch.md V3-V8, W12): the revisions of a
watcher only rise, each event is sent once, a revision is never split, and a progress response
follows everything up to its revision.

An error while events are read or encoded cancels the watchers that wanted them (`_fail`).

Owner: the event loop. Without clock or I/O.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import heappop, heappush
from typing import Final

from kvserver.errors import FatalError
from kvserver.limits import GRPC_OVERHEAD_BYTES, REQUEST_BYTES_MAX
from kvserver.watch.encoded import EncodedEvents, History, deliver, is_filtered, prev_kv_of
from kvserver.watch.held_output import Reservation
from kvserver.watch.long_revision import LongRevision
from kvserver.watch.stream import Authorize, ResumeLater, WatchStream, allow_all, no_delay
from kvserver.watch.synced_watchers import SyncedWatchers
from kvserver.watch.unsynced_watchers import READ_WORK, SERVE_WORK, STEP_WORK_MAX, UnsyncedWatchers
from kvserver.watch.watcher import NO_DELETE, PREV_KV, NoTimer, Phase, Sink, Timer, Watcher
from kvserver.wire import watch_response
from kvserver.wire.watch_response import Event, event_entry

EXTRA_STEPS_MAX: Final = 10
"""How much longer a step may be under heavy writes."""
_BEHIND: Final = frozenset({Phase.UNSYNCED, Phase.FUTURE})


def _raise(error: Exception) -> None:
    raise error


class WatchHub:
    """All watch streams of a member.

    `history` is the store; `header(revision)` gives the encoded response header for a revision,
    and is asked again for every response because the term in it changes. `fragment_bytes` is the
    F of spec/watch.md D6. `report` gets each error that has cancelled watchers.
    """

    def __init__(
        self,
        history: History,
        header: Callable[[int], bytes],
        fragment_bytes: int = REQUEST_BYTES_MAX + GRPC_OVERHEAD_BYTES,
        timer: Timer = NoTimer(),
        report: Callable[[Exception], None] = _raise,
    ) -> None:
        self._report = report
        self.timer = timer
        self.revision = history.revision
        """The last revision that the hub has received; synced watchers have everything up to it."""
        self.events_sent = 0
        self.streams: dict[WatchStream, None] = {}
        """A dict as an ordered set, so that replays send in the same order."""
        self._history = history
        self._header = header
        self._fragment_bytes = fragment_bytes
        self._live = SyncedWatchers()
        self._catch_up = UnsyncedWatchers(history, fragment_bytes, self._served)
        self._future: list[tuple[int, int, Watcher]] = []
        self._sequence = 0
        self._lagging = 0
        self._events_since_step = 0
        self._deletions: deque[LongRevision] = deque()
        """Long deletions whose responses are being encoded."""
        self._failed: list[Watcher] = []
        """Synced watchers to cancel when the current revision has been sent to the others."""
        self._releasing: deque[WatchStream] = deque()
        """Streams that may be able to send responses which they hold."""

    # -- what the runtime calls

    def open_stream(
        self,
        sink: Sink,
        authorize: Authorize = allow_all,
        resume_later: ResumeLater = no_delay,
    ) -> WatchStream:
        stream = WatchStream(self, sink, authorize, resume_later)
        self.streams[stream] = None
        return stream

    def notify(self, revision: int, events: Sequence[Event]) -> None:
        """One revision was applied. Must be called for every revision, in order."""
        assert revision == self.revision + 1, "the hub is told every revision once, in order"
        self.revision = revision
        if self._lagging or self._deletions:
            self._events_since_step += len(events)
        if self._future:
            for _, watcher in self._take_due():
                self._go_live(watcher)
        if self._live.size:
            slow = self._show_one(events[0]) if len(events) == 1 else self._show_many(events)
            for watcher in slow:
                self._park(watcher, revision)
            if self._failed:
                failed, self._failed = self._failed, []
                self._fail(failed)

    def notify_deletion(self, keys: list[bytes], deletion: History) -> None:
        """Instead of `notify`, for a revision that has deleted very many keys, given in ascending
        order. `step` reads the events from `deletion`, whatever is compacted meanwhile. The
        watchers stay synced, and their streams hold later responses back."""
        revision = deletion.revision
        self.notify(revision, ())
        watchers = []
        for watcher in self._live.watching_any(keys):
            if watcher.kind & NO_DELETE:
                continue
            held = watcher.stream.held
            if watcher.sink.writable and (held is None or held.sink.writable):
                watchers.append(watcher)
            else:
                self._park(watcher, revision)
        if watchers:
            encoder = LongRevision(deletion, revision, watchers, self._fragment_bytes)
            self._deletions.append(encoder)
            header = self._header(revision)
            for watcher in watchers:
                output = watcher.stream.hold(self._fragment_bytes)
                output.reserve(Reservation(watcher, header, encoder.response(watcher)))

    def step(self) -> bool:
        """Do a slice of catching up; True when more can be done at once. The slice is longer after
        many writes, or watchers would never catch up with them."""
        extra = min(2 * READ_WORK * self._events_since_step, EXTRA_STEPS_MAX * STEP_WORK_MAX)
        work_max, self._events_since_step = STEP_WORK_MAX + extra, 0
        work = 0
        while (self._releasing or self._deletions) and work < work_max / 2:
            work += self._send_held() if self._releasing else self._encode_deletion()
        while work < work_max:
            watcher = self._catch_up.next_served()
            if watcher is not None:
                work += self._serve(watcher)
            elif self._settle_head():
                work += 1
            elif self._catch_up.ready:
                work += self._read_history()
            else:
                if not self._lagging:
                    self._catch_up.forget_slice()
                break
        return self.has_work

    @property
    def has_work(self) -> bool:
        """Whether `step` has work to do."""
        return bool(self._catch_up.ready or self._deletions or self._releasing)

    @property
    def deletion_count(self) -> int:
        """Number of long deletions that `step` still has to encode."""
        return len(self._deletions)

    def history_replaced(self) -> None:
        """The store was replaced by a snapshot of a later state (M4): no watcher is synced any
        more.

        Each continues from its next revision in the new store.
        """
        next_revision = self.revision + 1
        if self._history.revision < self.revision:
            raise FatalError(
                f"the leader's snapshot takes the revision back from {self.revision} to "
                f"{self._history.revision}, so the data of the members differed. Compare their "
                "hashes; after a restart, this member continues with the leader's data"
            )
        self.revision = self._history.revision
        self._catch_up.forget_slice()
        for stream in self.streams:
            for watcher in stream.watchers.values():
                if watcher.phase is Phase.LIVE:
                    self._live.remove(watcher)
                    self._fall_behind(watcher, next_revision)
        for start, watcher in self._take_due():
            self._fall_behind(watcher, start)

    @property
    def watcher_count(self) -> int:
        return sum(len(stream.watchers) for stream in self.streams)

    @property
    def slow_watcher_count(self) -> int:
        """Number of unsynced watchers, which etcd reports as slow_watcher_total."""
        return sum(stream.behind for stream in self.streams)

    @property
    def pending_revisions(self) -> int:
        """Total lag of the watchers whose streams are blocked."""
        return sum(
            self.revision + 1 - watcher.next_revision
            for stream in self.streams
            for watcher in stream.blocked
        )

    # -- what streams call

    def header(self, revision: int) -> bytes:
        return self._header(revision)

    def start(self, watcher: Watcher, start_revision: int) -> None:
        """Put a new watcher into its first phase, depending on its start_revision; 0 means from now
        on (W5)."""
        if start_revision == 0:
            self._go_live(watcher)
        elif start_revision > self.revision:
            self._enter(watcher, Phase.FUTURE)
            self._sequence += 1  # breaks ties, so that watchers are never compared
            heappush(self._future, (start_revision, self._sequence, watcher))
        elif start_revision < self._history.compact_revision:
            self._cancel_compacted(watcher)
        else:
            self._fall_behind(watcher, start_revision)

    def stop(self, watcher: Watcher) -> None:
        """The watcher has ended: its client has cancelled it, or its stream was closed."""
        if watcher.phase is Phase.LIVE:
            self._live.remove(watcher)
        elif watcher.phase is Phase.UNSYNCED:
            self._catch_up.ready.pop(watcher, None)
            watcher.stream.blocked.pop(watcher, None)
        self._enter(watcher, Phase.CANCELED)  # by which the heap of future watchers skips it

    def resume(self, stream: WatchStream, watchers: Sequence[Watcher]) -> None:
        """The stream, which has blocked these watchers, accepts responses again."""
        if stream.held is not None:
            self._releasing.append(stream)
        for watcher in watchers:
            self._catch_up.ready[watcher] = None

    # -- phases

    def _enter(self, watcher: Watcher, phase: Phase) -> None:
        """Changes the phase of a watcher. Only this function does that, because it also counts the
        watchers that are not synced."""
        stream, former = watcher.stream, watcher.phase
        stream.behind += (phase in _BEHIND) - (former in _BEHIND)
        stream.active += (former is Phase.CANCELED) - (phase is Phase.CANCELED)
        self._lagging += (phase is Phase.UNSYNCED) - (former is Phase.UNSYNCED)
        watcher.phase = phase

    def _go_live(self, watcher: Watcher) -> None:
        self._enter(watcher, Phase.LIVE)
        self._live.add(watcher)

    def _fall_behind(self, watcher: Watcher, next_revision: int) -> None:
        self._enter(watcher, Phase.UNSYNCED)
        watcher.next_revision = next_revision
        self._catch_up.ready[watcher] = None

    def _park(self, watcher: Watcher, revision: int) -> None:
        """The output of a synced watcher is full (D1): it will read the events from `revision` on
        from the store."""
        self._live.remove(watcher)
        self._enter(watcher, Phase.UNSYNCED)
        watcher.next_revision = revision
        watcher.stream.blocked[watcher] = None

    def _take_due(self) -> Iterator[tuple[int, Watcher]]:
        """Returns watchers whose future start revision has been reached, and removes them from the
        heap."""
        while self._future and self._future[0][0] <= self.revision:
            start, _, watcher = heappop(self._future)
            if watcher.phase is Phase.FUTURE:
                yield start, watcher

    def _served(self, watcher: Watcher, next_revision: int) -> None:
        """An unsynced watcher has received everything before `next_revision`."""
        watcher.next_revision = next_revision
        if next_revision > self.revision:
            self._go_live(watcher)
        else:
            self._catch_up.ready[watcher] = None

    def _cancel_compacted(self, watcher: Watcher) -> None:
        """D3. The id stays taken until the client cancels it (W10)."""
        self._enter(watcher, Phase.CANCELED)
        compact_revision = self._history.compact_revision
        watcher.sink.send(watch_response.compacted(self._header(0), watcher.id, compact_revision))

    def _fail(self, watchers: Iterable[Watcher]) -> None:
        """Cancel watchers whose events can't be read. Their ids stay taken, as in W10."""
        for watcher in watchers:
            if watcher.phase is not Phase.CANCELED:
                self.stop(watcher)
                watcher.sink.send(watch_response.failed(self._header(0), watcher.id))

    # -- details of notify and step

    def _show_one(self, event: Event) -> list[Watcher]:
        """A revision of one event, as most are; returns watchers whose sink is full.

        Hot path: `_show_many` would do, but takes three times as long for one event.
        """
        slow: list[Watcher] = []
        groups = self._live.find(event.key)
        if not groups:
            return slow
        began, sent_before = self.timer.now(), self.events_sent
        header = self._header(event.main)
        plain = with_prev = None
        for group in groups:
            for kind, watchers in group.by_kind.items():
                if kind & ~PREV_KV and is_filtered(event, kind):
                    continue
                if not kind & PREV_KV:
                    entry = plain = plain or event_entry(event, None)
                else:
                    try:
                        entry = with_prev = with_prev or event_entry(
                            event, prev_kv_of(event, self._history)
                        )
                    except Exception as error:
                        self._report(error)
                        self._failed.extend(watchers)
                        continue
                self.events_sent += len(watchers)
                full = deliver(watchers, (entry,), header, self._fragment_bytes, {})
                if full:
                    slow += full
        sent = self.events_sent - sent_before
        self.timer.sent(began, sent, sent)
        return slow

    def _show_many(self, events: Sequence[Event]) -> list[Watcher]:
        """A revision of several events: each watcher gets all it wants in one response (V4)."""
        slow: list[Watcher] = []
        wanted = self._live.match(events)
        if not wanted:
            return slow
        began, sent_before, responses = self.timer.now(), self.events_sent, 0
        header = self._header(self.revision)
        encoded = EncodedEvents(events, self._history)
        for group, positions in wanted.items():
            for kind, watchers in group.by_kind.items():
                try:
                    entries = encoded.select(positions, kind)
                except Exception as error:
                    self._report(error)
                    self._failed.extend(watchers)
                    continue
                if entries:
                    responses += len(watchers)
                    self.events_sent += len(entries) * len(watchers)
                    slow += deliver(watchers, entries, header, self._fragment_bytes, {}) or ()
        self.timer.sent(began, responses, self.events_sent - sent_before)
        return slow

    def _encode_deletion(self) -> int:
        deletion, count = self._deletions[0], 0
        try:
            count = deletion.read()
            is_done = deletion.is_whole
        except Exception as error:
            self._report(error)
            for watcher in deletion.watchers:
                if watcher.stream.held is not None:
                    watcher.stream.held.drop_events(watcher)
            self._fail(deletion.watchers)
            is_done = True
        if is_done:
            self._deletions.popleft()
            self._releasing.extend(stream for stream in self.streams if stream.held is not None)
        else:
            self._deletions.rotate(-1)  # a short one doesn't wait for a long one
        return READ_WORK * count

    def _send_held(self) -> int:
        """Send one response that a stream holds. Returns the work."""
        stream = self._releasing.popleft()
        held = stream.held
        if held is None:
            return SERVE_WORK
        events = held.send_next()
        if events is None:
            return SERVE_WORK
        self.events_sent += events
        if held.queue:
            self._releasing.append(stream)
        else:
            stream.release()
            stream.resume()
        return SERVE_WORK + events

    def _read_history(self) -> int:
        """Read for the watcher that has waited longest. Returns the work."""
        try:
            return self._catch_up.read(self.revision)
        except Exception as error:
            self._report(error)
            self._catch_up.forget_slice()
            self._fail([next(iter(self._catch_up.ready))])
            return STEP_WORK_MAX

    def _settle_head(self) -> bool:
        """Remove the watcher that has waited longest if it doesn't need to read the history."""
        ready = self._catch_up.ready
        if not ready:
            return False
        watcher = next(iter(ready))
        if watcher.next_revision > self.revision:
            del ready[watcher]
            self._go_live(watcher)
            return True
        return self._ended_by_compaction(watcher)

    def _ended_by_compaction(self, watcher: Watcher) -> bool:
        if watcher.next_revision >= self._history.compact_revision:
            return False
        del self._catch_up.ready[watcher]
        self._cancel_compacted(watcher)
        return True

    def _serve(self, watcher: Watcher) -> int:
        if self._ended_by_compaction(watcher):
            return 1
        began = self.timer.now()
        try:
            work, is_sent, events = self._catch_up.serve(
                watcher, lambda: self._header(self.revision)
            )
        except Exception as error:
            self._report(error)
            self._fail([watcher])
            return STEP_WORK_MAX
        if events:
            self.events_sent += events
            self.timer.sent(began, 1, events)
        if not is_sent:
            del self._catch_up.ready[watcher]
            watcher.stream.blocked[watcher] = None
        return work
